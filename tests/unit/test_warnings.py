"""A warning is not a decision: every one after which a command or a start continues is listed here.

If continuing would lose data, leak it, weaken security or undo an erasure, raise an error before
anything changes, and add an option that names the consequence. Otherwise add the function below,
under the reason why continuing is harmless. ``NAME*2`` is a function with two such messages.

Progress and results go to standard error in the same way, so they are listed too. The findings of
a running node are in ``kvnode.views.catalog``.
"""

import ast
from collections import Counter

from scripts.corebuild.options import ROOT

#: The commands, and the code that runs while a node starts.
SOURCES = """
    cluster/**/*.py deploy/helm/stele_chart/*.py kvnode/__main__.py kvnode/node.py kvnode/process.py
    kvnode/capacity/limits.py kvnode/config/*.py kvnode/storage/**/*.py docservice/__main__.py
    docservice/process.py
"""
#: The functions that print a warning, or build one for standard output.
PRINTERS = frozenset({"print_stderr", "warn", "_warn", "warning", "_warning_log_line"})

REASONS = {
    "Prints for other functions, which are listed themselves.": """
        __main__._exit_with_error backup.writer.taking.record_backup_run
        commands.damage_reports._warn commands.options.warn commands.recover_period.warn
    """,
    "Progress, a result or advice. Nothing is at risk.": """
        commands.erase._run
        backup.restore.start._catch_up backup.restore.start._require_no_follower
        backup.restore.start.with_data backup.restore.start.without_data
        backup.writer.follow_process._stop_on_signal commands.backup_follow._report_clean_up
        commands.backup_follow._report_complete_update commands.documents.print_taken
        commands.erase_backup.erase_from_backup commands.export._open_given_or_temporary_backup
        commands.export._print_omitted_secrets*2 commands.inspection._print_tenant_advice
        commands.layout._print_layout commands.load._advise_on_directory
        commands.load._advise_on_size_limit commands.put.put commands.recover._copy_document
        commands.recover._put_under_key commands.rm.rm commands.secrets._read_content
        commands.secrets.create serving.start.prepare serving.backup._finish_restore*2
        serving.host.create_cluster serving.host.create_planned_cluster
        serving.host.open_cluster*2 serving.rejoin.replace_first_host*2
        commands.times.show commands.times.show_time commands.tokens.new_token
    """,
    "The command reports all problems, and then exits with an error.": """
        backup.restore.driver._restore_revocations_and_quotas commands.access_log.search
        commands.backup._print_result commands.backup._verify_backup*2
        backup.restore.completeness.warn_if_incomplete commands.backup.warn_of_loss*4
        commands.export._warn_of_losses commands.inspection.list_traces
        commands.load._report_failures_and_get_exit_code*2 commands.load._store_documents
        commands.prometheus.show_backup_age commands.recover_period.recover_period*2
        commands.regions._unfinished_return_warning
        commands.tokens.renew_tokens
    """,
    "The command only reads, and names what its output lacks or may have misread.": """
        commands.configuration.check_config commands.configuration.fetch_settings_or_warn
        commands.export._warn_of_losses*2 commands.export.export*2
        commands.inspection._document_history commands.inspection._print_trace_not_found_advice*3
        commands.load._dry_run*2 commands.load._dry_run_with_ids commands.logs._poll_events*2
        commands.logs.follow_events*2 commands.logs.show_logs commands.times.list_warnings
    """,
    "A recovery only adds copies of deleted documents, and a period first needs confirmation.": """
        commands.recover._copy_document commands.recover_period.print_plan*3
        commands.recover_period.recover_period
    """,
    "A load drops only the fields that --column or --ignore excludes, and keeps its input.": """
        commands.load._load
    """,
    "The operator has chosen this: the tenant, the number of hosts, or their zones.": """
        commands.hosts._too_few_copies_warnings commands.layout._warn_about_zone_imbalance
        commands.tokens.new_token
    """,
    "Nothing is restored yet, and `stele restore` rejects a wrong key or secret.": """
        commands.like._find_keys commands.like._inherit_from_backup*2 commands.like.read_inheritance
    """,
    "Only the record for the doctor has failed. The backup itself is unaffected.": """
        backup.nodes.records.record_backup backup.restore.driver.restore
        commands.backup._back_up_once commands.backup_follow._record_and_warn*2
        commands.damage_reports.record_state commands.damage_reports.withdraw_if_reported
        commands.erase_backup.erase_from_backup
    """,
    "The backup does not advance, so no erasure becomes `backed_up`, and the doctor fails. An"
    " error would also stop the node or the retries.": """
        backup.restore.startup.set_up_keys commands.backup.warn_of_loss
        commands.backup_follow._print_problem commands.serve._announce
        serving.host._set_up_keys
    """,
    "The directory has its own data and key, and a node must start although its backup is "
    "away. The follower compares the two, and closes a node that is behind.": """
        backup.restore.evidence._in_child backup.restore.start.with_data
        serving.backup._read_given_keys serving.backup.prepare
    """,
    "The doctor or a receipt reports this too, until it is fixed. An error would stop the "
    "backups or the node, and fix nothing.": """
        backup.restore.finalizing.restore_format*2 commands.backup_keys.warn_of_dropped_recipients
        commands.backup_warnings.warn_if_operator_file_expires
        commands.backup_warnings.warn_of_retained_copies*2 commands.serve._announce
        commands.serve._set_up_redis_port serving.host._warn_of_shared_disk
        serving.start.warn_of_interrupted_growth
    """,
    "The key is exposed already. Using it exposes nothing more, and a restore may depend on "
    "it.": """
        commands.backup_keys._read_and_warn commands.backup_keys.warn_if_recovery_key
        commands.like._find_keys serving.backup._read_given_keys
    """,
    "The new key is in its file, and the result says to save that file instead.": """
        commands.backup_keys._update_recovery_key_beside
    """,
    "The damage is repaired, from a checksum, a log or other copies. Only a write that was "
    "never acknowledged is dropped.": """
        backup.restore.driver.restore backup.restore.evidence._read_registry
        commands.backup_follow._report_damage kvnode.node._load_from_disk
        kvnode.storage.directory._rebuild_if_manifest_is_lost
        kvnode.storage.directory._truncate_or_replace
    """,
    "The backup has no revocations, so no option could restore them.": """
        backup.restore.driver._restore_revocations_and_quotas
    """,
    "The lock still admits one writer. Only the second guard, against a paused writer, is "
    "missing.": """
        commands.backup_follow._warn_of_weakness
    """,
    "The host cannot write to the backup, so it harms nothing there, and its new CA keeps the"
    " old host's applications away. With the old CA, this is an error.": """
        backup.restore.start._go_on_without_fence
    """,
    "A check has just shown that the old host writes no more, and the operator has asked to "
    "replace it.": """
        install.changes.restored_backup
    """,
    "The start is rejected, or the node exits, right after this message.": """
        backup.restore.start._keep_refusing serving.rejoin.replace_first_host
    """,
    "The keys stay where they were, the doctor notes that, and `stele install` fails.": """
        serving.start._move_keys
    """,
    "The peers pass the decision on.": """
        commands.backup_follow.accept_loss
    """,
    "Each release may change its unit, so an upgrade must proceed. An added line is an error,"
    " and a drop-in is kept.": """
        commands.install.install
    """,
    "A file that only guards against a later mistake is missing, and a node must start on a "
    "full or read-only disk.": """
        local.preparation.check_and_prepare_nodes local.supervisor.supervise_host_nodes
        serving.start.prepare
    """,
    "The node rejects what it cannot do safely, and recovers by itself.": """
        kvnode.capacity.limits.cap_connections_to_file_limit kvnode.node._fence_if_database_replaced
        kvnode.node._new_transport kvnode.node._on_peer_change*2 kvnode.node._update_disk_low
        kvnode.storage.directory._on_disk_full_changed kvnode.storage.directory._release_ballast
        local.supervisor.restart_log_line
    """,
    "The node's log stays where it was, or records an event that is over.": """
        kvnode.node._log_key_conflict kvnode.process._handle_reopen_signal
        kvnode.process.run_program
    """,
}


def mentions_printer(node):
    if isinstance(node, ast.Call):
        arguments = [*node.args, *(keyword.value for keyword in node.keywords)]
        callbacks = [each for each in arguments if name_of(each) in ("print_stderr", "warn")]
        return name_of(node.func) in PRINTERS or bool(callbacks)
    return False


def name_of(node):
    return getattr(node, "id", None) or getattr(node, "attr", None)


def find_sites(node, module, function=""):
    for child in ast.iter_child_nodes(node):
        is_function = isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef)
        name = function or (child.name if is_function else "")
        builds_text = is_function and child.name.endswith(("_warning", "_warnings"))
        if builds_text or mentions_printer(child):
            yield f"{module}.{name}"
        yield from find_sites(child, module, name)


def all_sites():
    sites = Counter()
    for path in (path for pattern in SOURCES.split() for path in ROOT.glob(pattern)):
        module = ".".join(path.relative_to(ROOT).with_suffix("").parts).removeprefix("cluster.")
        sites.update(find_sites(ast.parse(path.read_text()), module))
    return sites


def test_every_warning_has_a_reason_why_the_command_may_continue():
    listed = Counter()
    for entry in " ".join(REASONS.values()).split():
        name, _, count = entry.partition("*")
        listed[name] += int(count or 1)
    found = all_sites()
    assert {"without a reason": found - listed, "gone": listed - found} == {
        "without a reason": {},
        "gone": {},
    }


def test_search_finds_calls_callbacks_and_texts():
    source = """
def direct(call): call.warn("a"); print_stderr("b")
def passed(): prepare(report=print_stderr)
def _zone_warning(): return "c"
def quiet(call): call.report("d")
"""
    sites = [*find_sites(ast.parse(source), "m")]
    assert sites == ["m.direct", "m.direct", "m.passed", "m._zone_warning"]
