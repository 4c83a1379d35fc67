"""A real S3 server on loopback, and an environment in which boto3 reaches no other."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from scripts.stage.cluster import call, wait_until
from scripts.stage.expect import expect
from scripts.stage.ports import free_ports

#: Garage accepts only credentials of this form.
KEY: Final = "GK" + "0" * 24
SECRET: Final = "1" * 64


@contextmanager
def boto3_pointed_at(port: int) -> Iterator[None]:
    """Replace the AWS settings of this process and its children."""
    others = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    settings = {
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_DEFAULT_REGION": "garage",
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
        "no_proxy": "127.0.0.1",
    }
    with patch.dict(os.environ, others | settings, clear=True):
        yield


@contextmanager
def running_minio(directory: Path) -> Iterator[Any]:
    """Run MinIO with its files under a directory, and provide a boto3 client for it."""
    import boto3  # noqa: PLC0415 (an optional dependency)

    (port,) = free_ports(1)
    settings = {"ROOT_USER": KEY, "ROOT_PASSWORD": SECRET, "UPDATE": "off", "BROWSER": "off"}
    environment = os.environ | {f"MINIO_{name}": value for name, value in settings.items()}
    command = ["minio", "server", str(directory / "minio"), "--address", f"127.0.0.1:{port}"]
    command += ["--certs-dir", str(directory / "certs"), "--quiet"]

    def is_ready() -> bool:
        expect(server.poll() is None, f"`{' '.join(command)}` keeps running")
        try:
            health = call("GET", f"http://127.0.0.1:{port}/minio/health/cluster")
        except OSError:
            return False
        return health.status == HTTPStatus.OK

    with (
        boto3_pointed_at(port),
        subprocess.Popen(command, env=environment, stderr=subprocess.DEVNULL) as server,
    ):
        try:
            wait_until(is_ready)
            yield boto3.session.Session().client("s3")
        finally:
            server.kill()
