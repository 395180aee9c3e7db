"""The package's modules form layers: no import cycle, also not through TYPE_CHECKING or inside a function."""

import ast
from graphlib import TopologicalSorter
from importlib.util import resolve_name
from pathlib import Path

PACKAGE = Path(__file__).parent.parent / "src" / "bbq_client"


def dotted(path: Path) -> str:
    return ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts).removesuffix(".__init__")


MODULES = {dotted(file): file for file in PACKAGE.rglob("*.py")}


def imported_modules(file: Path) -> set[str]:
    modules = set()
    for node in ast.walk(ast.parse(file.read_text())):
        if isinstance(node, ast.ImportFrom) and node.level:
            source = resolve_name("." * node.level + (node.module or ""), dotted(file.parent))
            names = {f"{source}.{alias.name}" for alias in node.names}
            modules |= {name if name in MODULES else source for name in names}
        elif isinstance(node, ast.Import | ast.ImportFrom):
            assert "bbq_client" not in ast.unparse(node), f"{file}: use a relative import"
    return modules


def test_there_are_no_import_cycles() -> None:
    graph = {name: imported_modules(file) for name, file in MODULES.items() if not name.endswith("_pb2")}
    assert "bbq_client._stub" in graph["bbq_client.client"]
    assert {"bbq_client._log", "bbq_client.tasks._context"} <= graph["bbq_client.tasks._runner"]
    # Raises CycleError, which lists the modules of the cycle.
    TopologicalSorter(graph).prepare()
