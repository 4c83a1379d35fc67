"""Describes the API as an OpenAPI 3.1 document.

    descriptions.py    each endpoint's summary, parameters, responses and errors
    components.py      the headers and parameters that endpoints share
    document.py        assembles the document

The schemas are generated from the types of the bodies, and the errors' statuses and titles come
from ``docservice.client.errors.CATALOGUE``.

Source: OpenAPI Specification 3.1.1.
"""
