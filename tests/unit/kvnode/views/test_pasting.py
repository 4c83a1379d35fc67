"""Every command that the source suggests exists, and loses no word in any way of running."""

import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster.deployment import host_store
from cluster.deployment.host_file import HostFile, Supervisor
from cluster.directory import ClusterDirectory
from cluster.install.units import serve_unit_text
from kvnode.config.commands import console_command_rewriter
from kvnode.topology.settings import NodeSettings
from kvnode.views.chart import HelmRelease
from kvnode.views.pasting import RemoteCommandRewriter, rewrite_commands_for_cluster
from tests.support.suggestions import collect_suggestions, parse, split

NODE = NodeSettings(
    id="a1", region="a", zone="z", host="a1.example", http_port=1, rpc_port=2, ops_port=3
)
#: Placeholders that a translation may fill in.
LOCATIONS = {"BACKUP", "TARGET", "DIRECTORY", "DIR"}
#: For each way of running, the commands that another one replaces, and a pattern for that one.
EQUIVALENTS = {
    "up": {},
    "serve": {"up|start a1": r"stele serve \S+ --public --backup /mnt/backup`"},
    "service": {"logs a1": "journalctl -u stele"},
    "hosts": {
        r"(start|stop|restart) \w+": r"ssh root@\S+ systemctl \1 stele",
        r"(restart --at-once|replace) \w+": r"ssh root@\S+ systemctl restart stele",
        r"stop --kill \w+": r"ssh root@\S+ systemctl kill ",
        r"logs \w+": r"ssh root@\S+ journalctl -u stele",
    },
    "chart": {
        r"(start|stop|restart|restart --at-once) (\w+)": r"kubectl .* delete pod \2`",
        r"stop --kill (\w+)": r"kubectl .* delete pod --force .* \1`",
        r"replace (\w+)": r"kubectl .* delete pvc/data-\1 pod/\1`",
        r"logs (\w+)": r"kubectl .* logs .* \1`",
        "restart --all": "kubectl .* rollout restart statefulset/docs`",
    },
}


@pytest.fixture(scope="module")
def suggestions():
    return collect_suggestions()


@pytest.fixture
def styles(tmp_path, monkeypatch):
    served, serviced, unit = tmp_path / "served", Path("/var/lib/stele"), tmp_path / "unit"
    (served / "run").mkdir(parents=True)
    own = HostFile(supervisor=Supervisor.TERMINAL, public=True, backup="/mnt/backup")
    host_store.save_own(served, own)
    service = HostFile(
        supervisor=Supervisor.SYSTEMD, directory=serviced, backup="s3://backups/stele"
    )
    unit.write_text(serve_unit_text("stele", service))
    monkeypatch.setattr(host_store, "SERVICE_FILE", unit)
    monkeypatch.setattr(host_store, "SYSTEMD_DIRECTORY", tmp_path)
    return {
        "up": ClusterDirectory(tmp_path / "my var").advice,
        "serve": ClusterDirectory(served).advice,
        "service": ClusterDirectory(serviced).advice,
        "hosts": RemoteCommandRewriter("stele", "prod", [NODE]),
        # Nothing in the host's name reveals Kubernetes.
        "chart": RemoteCommandRewriter("stele", "DIR", [NODE], HelmRelease("prod", "docs")),
    }


def check_translation(way, command, text):
    original = split(command)[0][1:]
    name = parse(original)
    kept = []
    for line in text.split("`")[1::2]:
        for words in split(line):
            if words[0] == "kubectl" and "--" in words:
                words = words[words.index("--") + 1 :]  # noqa: PLW2901
            assert way != "chart" or words[0] not in ("ssh", "systemctl"), "no host is reachable"
            if Path(words[0]).name == "stele" and parse(words[1:]) == name:
                kept += [*words, *re.findall(r" [<>] (\S+)", line)]
    for pattern, equivalent in EQUIVALENTS[way].items():
        if found := re.fullmatch(pattern, " ".join(original)):
            expected = re.sub(r"\\(\d)", lambda group: found[int(group[1])], equivalent)
            assert re.search(expected, text), f"expected {expected}"
            return
    if way == "chart":
        # Where the values or the controller do the work, the text quotes the command.
        kept += re.findall(r"[^\s\"]+", " ".join(re.findall('"stele [^"]*"', text)))
        # A pod has its own cluster.
        kept.append("--cluster")
    lost = [word for word in original if word not in (*kept, *LOCATIONS)]
    assert not lost, f"lost {lost}"


@pytest.mark.parametrize("way", EQUIVALENTS)
def test_every_suggested_command_parses_and_keeps_its_words(way, suggestions, styles):
    assert len(suggestions) > 500
    failures = []
    for command, place, is_help in suggestions:
        text = f"`{command}`"
        text = text if is_help else rewrite_commands_for_cluster(text, styles[way])
        try:
            check_translation("up" if is_help else way, command, text)
        except Exception as error:  # noqa: BLE001 (typer's errors are private)
            failures.append(f"{place}: `{command}` became {text}: {str(error).splitlines()[0]}")
    assert not failures, "\n".join(failures)


@pytest.mark.parametrize(
    ("command", "text"),
    [
        ("stele backup X --heal", "`stele backup X`"),
        ("stele backup X --heal", "`kubectl create job backup`"),
        ("stele backup X --mend", "`stele backup X --mend`"),
        ("stele region lost b", "`stele region lost b`"),
        ("stele status a1", "`stele status a1`"),
        ("stele start a1", "`ssh root@a1 systemctl start stele`"),
    ],
)
def test_check_finds_lost_and_unknown_words(command, text):
    with pytest.raises(Exception, match=r"lost|No such option|unknown word|no host"):
        check_translation("chart", command, text)


def test_option_without_an_equivalent_keeps_the_command():
    rewritten = RemoteCommandRewriter("stele", "prod", [NODE]).rewrite_command
    assert (
        rewritten("stele replace a1 --in-place") == "`stele --cluster prod replace a1 --in-place`"
    )


def test_pod_of_another_region_is_named_with_its_release():
    nodes = [replace(NODE, id=f"{region}-2", region=region) for region in ("eu", "us")]
    style = RemoteCommandRewriter("stele", "DIR", nodes, HelmRelease("prod", "docs"))
    assert style.rewrite_command("stele restart us-2") == (
        "`kubectl --namespace prod delete pod docs-2` (in the release of region us)"
    )


def test_console_of_a_first_host_reaches_the_other_hosts_with_ssh(tmp_path):
    (tmp_path / "operator.stele").touch()
    style = console_command_rewriter(tmp_path / "cluster.credentials", True, [NODE])
    assert style.rewrite_command("stele start a1") == "`ssh root@a1.example systemctl start stele`"
    assert f"--cluster {tmp_path} doctor`" in style.rewrite_command("stele doctor")
