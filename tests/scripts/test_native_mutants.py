"""The mutations that ``make faults NAME=mutants`` makes in the C++ core."""

import pytest

from scripts.corebuild.options import ROOT
from scripts.mutants.cxx import mutants_in
from scripts.mutants.native import NATIVE, TESTS, shuffled_mutants


def wrong_versions(statement):
    before, after = "void F() {\n  ", "\n}\n"
    return {
        mutant.text.removeprefix(before).removesuffix(after): mutant.kind
        for mutant in mutants_in("some.cc", before + statement + after)
    }


@pytest.mark.parametrize(
    ("right", "wrong", "kind"),
    [
        ("return a < b;", "return a <= b;", "a comparison is off by one"),
        ("return a && b;", "return a || b;", "or for and"),
        ("return a && b->c(d) == 0;", "return a;", "a condition is left out"),
        ("return a.b() > 0 || c;", "return c;", "a condition is left out"),
        ("return !a;", "return a;", "not is left out"),
        ("return a + 1;", "return a;", "off by one"),
        ("return std::max(a, b);", "return std::min(a, b);", "min for max"),
        ("return file->Sync();", "return file->Flush();", "a sync is left out"),
        ("cache_->Erase(key);", ";", "a statement is left out"),
        ("writes_++;", ";", "a statement is left out"),
        ("if (a) return b;", ";", "a special case is left out"),
    ],
)
def test_mutator_generates_each_kind_of_mutation(right, wrong, kind):
    assert wrong_versions(right)[wrong] == kind


@pytest.mark.parametrize(
    "statement",
    [
        "// a < b && !c",
        'return "a < b && !c";',
        "std::vector<int> a;",
        "if (!Parse(a)) return nullptr;",
    ],
)
def test_comments_literals_declarations_and_error_propagation_are_not_mutated(statement):
    assert wrong_versions(statement) == {}


def test_mutants_are_deterministic_for_a_seed_and_limited_to_the_given_file_or_line():
    place = f"{NATIVE}/writer.cc"
    mutants = shuffled_mutants(1, [place])
    assert mutants == shuffled_mutants(1, [place]) != shuffled_mutants(2, [place])
    assert {mutant.path for mutant in mutants} == {place}
    line = mutants[0].line
    assert {mutant.line for mutant in shuffled_mutants(1, [f"{place}:{line}"])} == {line}


def test_mapping_from_sources_to_tests_lists_only_existing_files():
    assert set(TESTS) - {file.stem for file in (ROOT / NATIVE).iterdir()} == {""}
    assert [test for tests in TESTS.values() for test in tests if not (ROOT / test).exists()] == []
