# mypy: ignore-errors
# (It runs in the programs' own virtual environment.)
"""Serves a page through Django's ``cache_page``, which sets the same keys after each expiry."""

import itertools
import sys
import time

import django
from django.conf import settings
from django.http import HttpResponse
from django.test import RequestFactory
from django.views.decorators.cache import cache_page

TTL_S = 3
EXPIRIES = 3


def main() -> None:
    cache = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": sys.argv[1]}
    settings.configure(ALLOWED_HOSTS=["testserver"], CACHES={"default": cache})
    django.setup()
    renderings = itertools.count()
    view = cache_page(TTL_S)(lambda _: HttpResponse(str(next(renderings))))

    def expect_miss_and_hit(rendering: int) -> None:
        pages = [int(view(RequestFactory().get("/page")).content) for _ in range(2)]
        if pages != [rendering] * 2:
            sys.exit(f"expected rendering {rendering} twice, got {pages}")

    expect_miss_and_hit(0)
    print(f"Django {django.__version__} cache_page", flush=True)
    sys.stdin.readline()
    for rendering in range(1, 1 + EXPIRIES):
        time.sleep(TTL_S)
        expect_miss_and_hit(rendering)
    print(f"the page is rendered once and then cached, after each of {EXPIRIES} expiries")


if __name__ == "__main__":
    main()
