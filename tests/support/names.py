"""Names that mean something else when they are cut, decoded, split or matched as a pattern."""

#: Printable ASCII, so that they fit into the header Idempotency-Key.
KEYS = (
    "ann#2",
    "ann?2",
    "corp/ann",
    "a b",
    "%41",
    "a+b",
    "?x=1&key=y",
    '"quoted" \\',
    "../..",
    "~",
)
#: What an identity provider may call people.
NAMES = (*KEYS, "auth0|7", "ä")
