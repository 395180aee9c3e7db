"""The package's modules form layers: no import cycle, also not through TYPE_CHECKING or inside a function."""

import ast
from graphlib import TopologicalSorter
from pathlib import Path

PACKAGE = Path(__file__).parent.parent / "src" / "bbq_client"


def imported_modules(file: Path) -> set[str]:
    modules = set()
    for node in ast.walk(ast.parse(file.read_text())):
        if isinstance(node, ast.ImportFrom) and node.level:
            modules |= {node.module} if node.module else {alias.name for alias in node.names}
        elif isinstance(node, ast.Import | ast.ImportFrom):
            assert "bbq_client" not in ast.unparse(node), f"{file.name}: use a relative import"
    return modules


def test_there_are_no_import_cycles() -> None:
    graph = {file.stem: imported_modules(file) for file in PACKAGE.glob("*.py")}
    assert "_stub" in graph["client"]
    # Raises CycleError, which lists the modules of the cycle.
    TopologicalSorter(graph).prepare()
