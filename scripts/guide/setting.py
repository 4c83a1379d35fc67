"""The hosts, the backup's storage and the application of one scenario."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from scripts.guide.distance import distant_network
from scripts.guide.machines import Machine
from scripts.hosts.network import Network
from scripts.package import ROOT, run
from scripts.stage.cluster import wait_until
from scripts.stage.expect import expect
from scripts.stage.report import print_raw
from scripts.stage.s3 import KEY, SECRET

#: The guide's backup, and the first host's address and files.
TARGET: Final = "/mnt/backup/stele"
FIRST: Final = "10.0.0.1"
TOKEN_FILE: Final = "/etc/stele/tokens/shop"  # noqa: S105 (a path)
_CA_FILE: Final = "/var/lib/stele/cluster.credentials/ca.crt"
#: The application and MinIO run at this address.
_OFFICE: Final = "10.0.0.100"
S3_ENDPOINT: Final = f"https://{_OFFICE}:9000"
#: On each host, the CA of the S3 server.
S3_CA_FILE: Final = "/usr/local/share/ca-certificates/office.crt"
_APPLICATION: Final = Path(__file__).with_name("application.py")


class Supplies(NamedTuple):
    """The files that all scenarios share."""

    image: Path
    installer: Path
    #: Gets the builds of earlier releases.
    cache: Path


def blocks_of(page: str, heading: str) -> list[str]:
    """Return the ``sh`` blocks of a page, from a heading to the next one."""
    _, found, rest = page.partition(f"# {heading}\n")
    expect(found, f"the guide has the heading {heading!r}")
    section = re.split(r"(?m)^#{2,} ", rest)[0]
    return re.findall(r"(?ms)^```sh\n(.*?)^```", section)


class Setting:
    """An office with the application, and hosts that share a directory or a bucket."""

    def __init__(self, net: Network, root: Path, supplies: Supplies, stack: ExitStack) -> None:
        self.supplies, self.target = supplies, TARGET
        self._net, self._root, self._stack = net, root, stack
        self._variables: dict[str, str] = {}
        self._s3_ca: Path | None = None
        #: Has the application's files, and those that the operator has saved.
        self.office = root / "office"
        self.office.mkdir()
        (root / "share").mkdir()
        net.add("office", _OFFICE)

    def use_minio(self) -> None:
        """Keep the backup in a bucket, behind TLS with a CA that each new host is given."""
        (certificates := self._root / "certs").mkdir()
        _issue_s3_certificate(certificates)
        self._s3_ca = certificates / "ca.crt"
        (self._root / "minio" / "backups").mkdir(parents=True)
        settings = {"ROOT_USER": KEY, "ROOT_PASSWORD": SECRET, "UPDATE": "off", "BROWSER": "off"}
        command = ["minio", "server", "minio", f"--address={_OFFICE}:9000", "--certs-dir=certs"]
        server = subprocess.Popen(
            self._net.on("office", [*command, "--quiet"]),
            cwd=self._root,
            env=os.environ | {f"MINIO_{name}": value for name, value in settings.items()},
            stderr=subprocess.DEVNULL,
        )
        self._stack.enter_context(server)
        self._stack.callback(server.kill)
        curl = ["curl", "-sf", "--noproxy", "*", "--cacert", str(self._s3_ca)]
        probe = self._net.on("office", [*curl, f"{S3_ENDPOINT}/minio/health/cluster"])
        wait_until(lambda: not subprocess.call(probe))
        self.target = "s3://backups/stele"
        self._variables = {
            "AWS_ACCESS_KEY_ID": KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_ENDPOINT_URL": S3_ENDPOINT,
            "AWS_EC2_METADATA_DISABLED": "true",
        }

    def add_distant_network(self, round_trip_ms: int) -> Network:
        """Return a network for ``new_host``, at a distance from the office and all other hosts."""
        return self._stack.enter_context(distant_network(self._net, self._root, round_trip_ms))

    def new_host(self, name: str, address: str, *saved: str, net: Network | None = None) -> Machine:
        """Boot a bare host, and give its root the installer and some of the saved files."""
        shares = {self._root / "share": str(Path(TARGET).parent)}
        host = Machine(net or self._net, self.supplies.image, self._root / name, address, shares)
        self._stack.callback(host.power_off)
        host.boot()
        # Scenarios start the check themselves. At 04:00 it would fail while their node is down.
        (drop_ins := host.path("/etc/systemd/system/stele-check.timer.d")).mkdir(exist_ok=True)
        (drop_ins / "never.conf").write_text("[Timer]\nOnCalendar=\nOnCalendar=2099-01-01\n")
        shutil.copy(self.supplies.installer, host.path("/root/stele.pyz"))
        if self._s3_ca:
            shutil.copy(self._s3_ca, host.path(S3_CA_FILE))
            host.run("update-ca-certificates")
        for file in saved:
            shutil.copy(self.office / file, host.path("/root"))
        return host

    def guide(self, page: str, heading: str) -> list[str]:
        """Return the commands under a heading of the manual, with this setting's backup."""
        text = (ROOT / "docs" / page).read_text(encoding="utf-8")
        return blocks_of(text.replace(TARGET, self.target), heading)

    def with_credentials(self, script: str) -> str:
        """Prepend the export of the bucket's credentials, which only a new host needs."""
        return (
            "".join(f"export {name}={value}\n" for name, value in self._variables.items()) + script
        )

    def save_files(self, host: Machine) -> None:
        (copy,) = self.guide("one-host.md", "Save two files")
        host.run(copy)
        for name in ("recovery.key", "ca.key"):
            shutil.move(host.path(f"/root/{name}"), self.office / name)

    def set_up_application(self, host: Machine, token_file: str = TOKEN_FILE) -> None:
        shutil.copy(host.path(token_file), self.office / "shop.token")
        (self.office / "ca.crt").write_text(host.run(f"cat {_CA_FILE}"))

    def _application(self, stage: str, addresses: tuple[str, ...]) -> subprocess.Popen[str]:
        urls = [f"https://{address}:8080" for address in addresses or (FIRST,)]
        return subprocess.Popen(
            self._net.on("office", [sys.executable, "-P", _APPLICATION, stage, *urls]),
            cwd=self.office,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def check_application(self, stage: str, *addresses: str) -> None:
        """Let the application use the cluster, erase a person, and check all earlier data."""
        _finish(self._application(stage, addresses))

    @contextmanager
    def load(self, *addresses: str) -> Iterator[None]:
        """Keep calling the hosts, or the first one, with the client's defaults. None may fail."""
        with self._application("load", addresses) as application:
            assert application.stdout is not None
            first_line = application.stdout.readline()
            expect(first_line == "started\n", f"the load starts: {first_line}")
            try:
                yield
            except BaseException:
                application.kill()
                raise
            _finish(application)


def _issue_s3_certificate(directory: Path) -> None:
    """Write ca.crt, and the server's certificate and key under the names that MinIO expects."""
    request = "openssl req -x509 -days 2 -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-256"
    for options in (
        "-subj /CN=Office -keyout ca.key -out ca.crt -addext keyUsage=critical,keyCertSign",
        "-subj /CN=S3 -keyout private.key -out public.crt -CA ca.crt -CAkey ca.key "
        f"-addext basicConstraints=CA:FALSE -addext subjectAltName=IP:{_OFFICE}",
    ):
        run(f"{request} {options}".split(), directory)


def _finish(application: subprocess.Popen[str]) -> None:
    output, _ = application.communicate("")
    expect(not application.returncode, f"the application works:\n{output}")
    print_raw(f"  {output.splitlines()[-1]}")
