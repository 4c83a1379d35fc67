"""The tests that docs/internals/simulation.md shows, as they are printed there."""

from tests.support.project import ROOT

_PAGE = ROOT / "docs" / "internals" / "simulation.md"
_CODE = _PAGE.read_text(encoding="utf-8").split("```python\n")[1].split("```")[0]
exec(compile(_CODE, _PAGE, "exec"), globals())
