# mypy: ignore-errors
# (It runs in the programs' own virtual environment.)
"""Logs in to Django with sessions in Redis. That overwrites the session, so it must fail."""

import sys

import django
from django.conf import settings
from django.core.management import call_command


def main() -> None:
    import redis  # noqa: PLC0415 (only the programs' environment has it)

    cache = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": sys.argv[1]}
    settings.configure(
        SECRET_KEY="k" * 50,
        INSTALLED_APPS=[f"django.contrib.{app}" for app in ("auth", "contenttypes", "sessions")],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        SESSION_ENGINE="django.contrib.sessions.backends.cache",
        CACHES={"default": cache},
    )
    django.setup()
    # These need the settings.
    from django.contrib.auth.models import User  # noqa: PLC0415
    from django.test import Client  # noqa: PLC0415

    call_command("migrate", verbosity=0)
    credentials = {"username": "user", "password": "password"}
    User.objects.create_user(**credentials)
    print(f"Django {django.__version__}", flush=True)
    sys.stdin.readline()
    try:
        Client().login(**credentials)
    except redis.ResponseError as error:
        if "write-once" not in str(error):
            raise
        print(f"the login fails, as it must: {error}")
    else:
        sys.exit("the login succeeded, although Stele cannot have stored the session")


if __name__ == "__main__":
    main()
