"""Structural rules of the package: layering, purity, function length and import cost."""

import ast
import functools
import graphlib
import json
import re
import subprocess
import sys

import pytest
from support.fakes.daemon import FakeDaemon
from support.keys import write_secret
from support.paths import TOP
from support.set_iteration import find_set_iteration

from raftctl.cli.install import pyz
from raftctl.util.node_states import STATES

MODULES = {
    ".".join(path.relative_to(TOP).with_suffix("").parts).removesuffix(".__init__"): path
    for path in sorted((TOP / "raftctl").rglob("*.py"))
}

# A layer may import only the layers before it.
LAYERS = (
    "version",
    "util",
    "raft",
    "kv",
    "failover",
    "agent",
    "postgres",
    "redis",
    "config",
    "cluster",
    "storage",
    "net",
    "lease_state",
    "ipc",
    "resources",
    "observe",
    "actions",
    "server",
    "preflight",
    "supervisor",
    "client",
    "cli",
    "__main__",
)
CLUSTER_LAYERS = ("store", "peers", "database", "leadership", "members")

PURE_LAYERS = ("raft", "kv", "failover", "cluster")
PURE_STANDARD_MODULES = {
    "__future__",
    "abc",
    "base64",
    "binascii",
    "bisect",
    "collections",
    "contextlib",
    "enum",
    "errno",
    "functools",
    "hashlib",
    "heapq",
    "itertools",
    "json",
    "math",
    "operator",
    "re",
    "string",
    "struct",
    "types",
    "typing",
    "zlib",
}
# Imports that pure code needs although the module can do I/O, with the reason.
PURE_EXCEPTIONS = {
    ("raftctl.failover.units.status", "shlex"): "only quotes names",
    ("raftctl.util.addresses", "socket"): "only converts IP addresses",
    ("raftctl.util.refusals", "shlex"): "only quotes names",
}
# The result of `hash` for strings and bytes differs between runs.
IMPURE_BUILTINS = {"open", "print", "input", "hash", "id", "exec", "eval", "__import__", "globals"}

# Names with an underscore that the library reference documents.
DOCUMENTED_NAMES = {"_asdict", "_current_frames", "_exit", "_field_defaults", "_fields", "_replace"}

MAX_STATEMENTS = 50

# Cron jobs call `state`, and each of these adds 6 to 26 ms to its startup.
OPENSSL = ("_hashlib", "_ssl")
SLOW_IMPORTS = (
    "asyncio",
    "ctypes",
    "dataclasses",
    "logging",
    "random",
    "shutil",
    "ssl",
    "subprocess",
    "tempfile",
    "threading",
    "uuid",
)


@functools.cache
def parse(module):
    return ast.parse(MODULES[module].read_text(encoding="utf-8"), module, feature_version=(3, 9))


def runtime_nodes(node):
    """Yield `node` and its descendants, except those under `if TYPE_CHECKING`."""
    yield node
    is_typing_only = isinstance(node, ast.If) and getattr(node.test, "id", "") == "TYPE_CHECKING"
    for child in node.orelse if is_typing_only else ast.iter_child_nodes(node):
        yield from runtime_nodes(child)


@functools.cache
def imports(module, walk=runtime_nodes):
    """Return the modules that `module` imports at run time, inside functions too."""
    found = set()
    for node in walk(parse(module)):
        if isinstance(node, ast.Import):
            found.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{module}:{node.lineno}: relative import"
            found.update(
                name if name in MODULES else node.module
                for name in (f"{node.module}.{alias.name}" for alias in node.names)
            )
    return sorted(found)


def own_imports(module, walk=runtime_nodes):
    return [name for name in imports(module, walk) if name.startswith("raftctl.")]


def dependencies(module):
    """Return our modules that `module` imports, also only for their types."""
    return own_imports(module, ast.walk)


def layer(module):
    return module.split(".")[1]


def pure_modules():
    return with_own_imports(
        module for module in MODULES if module != "raftctl" and layer(module) in PURE_LAYERS
    )


def with_own_imports(modules):
    """Return `modules` and everything of ours that they may import."""
    found = list(modules)
    for module in found:
        found.extend(name for name in own_imports(module) if name not in found)
    return found


def test_imports_go_down_only():
    upward = [
        (module, name)
        for module in MODULES
        if module != "raftctl"
        for name in dependencies(module)
        if LAYERS.index(layer(name)) > LAYERS.index(layer(module))
    ]
    assert upward == []


def test_there_are_no_import_cycles():
    """The parts of the Raft core may name each other's types, because they share one state."""
    graphlib.TopologicalSorter(
        {
            module: own_imports(module) if module.startswith("raftctl.raft.") else dependencies(module)
            for module in MODULES
        }
    ).prepare()


def test_the_subpackages_of_cluster_import_only_those_before_them():
    ranks = {
        module: CLUSTER_LAYERS.index(module.split(".")[2])
        for module, path in MODULES.items()
        if path.parents[1] == TOP / "raftctl" / "cluster"
    }
    assert [
        (module, name)
        for module in ranks
        for name in dependencies(module)
        if ranks.get(name, 0) > ranks[module]
    ] == []


@pytest.mark.slow
@pytest.mark.skipif(sys.version_info < (3, 10), reason="needs sys.stdlib_module_names")
def test_only_the_standard_library_is_imported():
    assert [
        (module, name)
        for module in MODULES
        for name in imports(module)
        if name.split(".")[0] not in {"raftctl", *sys.stdlib_module_names}
    ] == []


def is_private(name):
    return name.startswith("_") and not name.endswith("_")


def test_private_modules_are_not_imported():
    assert [
        (module, name)
        for module in MODULES
        for name in imports(module)
        if any(map(is_private, name.split(".")))
    ] == []


@pytest.mark.slow
def test_private_names_of_the_standard_library_are_not_used():
    """They change without notice. A private attribute is ours if the package defines it somewhere."""
    nodes = [(module, node) for module in MODULES for node in ast.walk(parse(module))]
    ours = {node.name for _, node in nodes if isinstance(node, ast.FunctionDef)}
    ours |= {
        node.attr if isinstance(node, ast.Attribute) else node.id
        for _, node in nodes
        if isinstance(node, (ast.Attribute, ast.Name)) and isinstance(node.ctx, ast.Store)
    }
    assert [
        (module, node.attr)
        for module, node in nodes
        if isinstance(node, ast.Attribute)
        and is_private(node.attr)
        and node.attr not in ours
        and node.attr not in DOCUMENTED_NAMES
    ] == []
    assert [
        (module, alias.name)
        for module, node in nodes
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
        if is_private(alias.name)
    ] == []


def test_optional_system_calls_are_used_only_through_the_linux_module():
    """Portable builds of Python lack them, and tests must pass there too."""
    pattern = re.compile(
        r"\b(os|signal|fcntl|socket)\."
        r"(memfd_|pidfd_|MFD_|F_\w*SEAL|TCP_NOTSENT_LOWAT)"
    )
    paths = [*MODULES.values(), *sorted((TOP / "tests").rglob("*.py"))]
    assert [path for path in paths if pattern.search(path.read_text(encoding="utf-8"))] == [
        MODULES["raftctl.util.linux"]
    ]


def test_pure_code_has_no_io_threads_clocks_or_randomness():
    assert [
        (module, name)
        for module in pure_modules()
        for name in imports(module)
        if name.split(".")[0] not in {"raftctl", *PURE_STANDARD_MODULES}
        and (module, name) not in PURE_EXCEPTIONS
    ] == []
    assert [
        (module, node.lineno)
        for module in pure_modules()
        for node in ast.walk(parse(module))
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") in IMPURE_BUILTINS
    ] == []


def test_pure_code_never_iterates_over_a_set():
    """Iteration order would differ between runs, and a simulation seed would not reproduce."""
    assert [(module, line) for module in pure_modules() for line in find_set_iteration(parse(module))] == []


def test_every_module_has_a_docstring():
    assert [module for module in MODULES if not ast.get_docstring(parse(module))] == []


def test_invariants_do_not_use_assert():
    """`python -O` removes assertions. Use `require`."""
    assert [
        (module, node.lineno)
        for module in MODULES
        for node in ast.walk(parse(module))
        if isinstance(node, ast.Assert)
    ] == []


def count_statements(function):
    return sum(isinstance(node, ast.stmt) for node in ast.walk(function))


@pytest.mark.slow
def test_functions_are_short():
    """A constructor only lists its attributes."""
    assert [
        (module, node.name)
        for module in MODULES
        for node in ast.walk(parse(module))
        if isinstance(node, ast.FunctionDef)
        and node.name != "__init__"
        and count_statements(node) > MAX_STATEMENTS
    ] == []


def packs_assignments(node):
    """Return True for `a, b = x, y`, unless it is a swap."""
    if not (
        isinstance(node, ast.Assign)
        and isinstance(node.targets[0], ast.Tuple)
        and isinstance(node.value, ast.Tuple)
        and len(node.targets[0].elts) == len(node.value.elts)
    ):
        return False
    read = {ast.unparse(part) for part in ast.walk(node.value)}
    return not {ast.unparse(target) for target in node.targets[0].elts} <= read


def test_there_is_one_assignment_per_line():
    assert [
        (module, node.lineno)
        for module in MODULES
        for node in ast.walk(parse(module))
        if packs_assignments(node)
    ] == []


def test_class_names_are_unique():
    owners = {}
    for module in MODULES:
        for node in parse(module).body:
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                owners.setdefault(node.name, []).append(module)
    assert {name: modules for name, modules in owners.items() if len(modules) > 1} == {}


@pytest.mark.slow
def test_node_states_are_defined_once():
    assert {
        module
        for module in MODULES
        for node in ast.walk(parse(module))
        if isinstance(node, ast.Constant) and node.value in STATES
    } == {"raftctl.util.node_states", "raftctl.cli.cluster.history"}  # `history` has a column named LEADER


@pytest.mark.slow
def test_node_states_are_not_imported_by_name():
    """A bare `LEADER` is the Raft role."""
    assert [
        (module, alias.name)
        for module in MODULES
        for node in ast.walk(parse(module))
        if isinstance(node, ast.ImportFrom) and node.module == "raftctl.util.node_states"
        for alias in node.names
        if alias.name in STATES
    ] == []


def test_tests_share_helpers_only_through_the_support_package():
    pattern = re.compile(r"^\s*(from|import) (unit|system)\.", re.MULTILINE)
    assert [
        str(path.relative_to(TOP))
        for path in sorted((TOP / "tests").rglob("*.py"))
        if pattern.search(path.read_text(encoding="utf-8"))
    ] == []


def test_pyproject_lists_every_package():
    text = (TOP / "pyproject.toml").read_text(encoding="utf-8")  # tomllib needs Python 3.11
    listed = set(re.findall(r'"(raftctl[.\w]*)"', text.split("packages = [")[1].split("]")[0]))
    packages = {module for module, path in MODULES.items() if path.name == "__init__.py"}
    assert listed == packages | {"raftctl.units", "raftctl.man"}


def test_an_installation_is_marked_as_typed():
    assert (TOP / "raftctl/py.typed").is_file()
    assert '"raftctl" = ["py.typed"]' in (TOP / "pyproject.toml").read_text(encoding="utf-8")


def run_python(code, *flags):
    """Run `code` with the checkout on the path, and return its output."""
    program = f"import sys; sys.path.insert(0, {str(TOP)!r})\n{code}"
    result = subprocess.run(
        [sys.executable, *flags, "-c", program], text=True, capture_output=True, timeout=60, check=False
    )
    assert (result.returncode, result.stderr) == (0, "")
    return result.stdout


def loaded_after(code, candidates):
    # -S: the imports of `site` are not ours.
    report = f"print(*[name for name in {candidates!r} if name in sys.modules])"
    return run_python(f"{code}\n{report}", "-S").split()


@pytest.mark.slow
def test_every_module_imports_without_warnings():
    imports = [f"import {module}" for module in MODULES if module != "raftctl.__main__"]
    run_python("\n".join(imports), "-W", "error")


@pytest.mark.slow
@pytest.mark.parametrize(
    "module, slow",
    [
        ("status", ["logging", "subprocess", "raftctl.config.schema", "raftctl.resources"]),
        ("maintenance", ["logging", "subprocess", "raftctl.observe.report"]),
    ],
)
def test_frequent_commands_avoid_slow_imports(module, slow):
    assert loaded_after(f"import raftctl.cli.cluster.{module}", slow) == []


def test_state_avoids_slow_imports():
    assert (
        loaded_after(
            "from raftctl.cli.commands import build\nimport raftctl.cli.main, raftctl.cli.state\n"
            "build('state')[0].parse_args(['state', 'localhost', '1'])",
            SLOW_IMPORTS,
        )
        == []
    )


@pytest.mark.slow
@pytest.mark.parametrize("module", ["raftctl.cli.start", "raftctl.server.main"])
def test_a_daemon_without_a_secret_does_not_load_openssl(module, tmp_path):
    """It would cost each process several megabytes."""
    config = tmp_path / "c.json"
    config.write_text(json.dumps({"address": "tcp://127.0.0.1:8089", "dataDir": "d"}))
    assert (
        loaded_after(
            f"import raftctl.cli.main, {module}\n"
            "from raftctl.config.loader import load\n"
            "from raftctl.net.handshake import new_session\n"
            f"new_session(load({str(config)!r}, environ={{}}).nodes[0].secrets, is_server=True)",
            OPENSSL,
        )
        == []
    )


@pytest.mark.slow
@pytest.mark.parametrize("with_socket", [True, False])
def test_common_commands_do_not_load_openssl_even_with_a_secret(tmp_path, with_socket):
    write_secret(tmp_path / "secret")
    with FakeDaemon(
        state={"state": "LEADER"}, put={"revision": 1}, get={"key": "k", "value": "v", "revision": 1}
    ) as daemon:
        config = daemon.config(tmp_path, with_socket=with_socket)
        commands = ["get k", "put k v", "state", f"state 127.0.0.1 {daemon.port}"]
        printed = loaded_after(
            f"from raftctl.cli.main import main\nfor command in {commands!r}:\n"
            f"    assert main(['-c', {config!r}, *command.split()]) == 0\n"
            "print()",
            OPENSSL,
        )
    assert not set(OPENSSL) & set(printed)


@pytest.mark.slow
@pytest.mark.parametrize("module", ["client", "cli.lead", "cli.jobs.lock", "cli.jobs.once", "cli.jobs.watch"])
def test_pitfall_10_1_preloading_leaves_a_long_running_client_nothing_to_import(module):
    needed = with_own_imports([f"raftctl.{module}"])
    assert loaded_after(f"import raftctl.{module}\nraftctl.client.preload()", needed) == needed


def test_the_zipapp_does_not_preload_the_client_for_its_own_commands(tmp_path):
    program = tmp_path / "raftctl.pyz"
    program.write_bytes(pyz.archive(compiled=False))
    result = subprocess.run(
        [sys.executable, "-S", "-X", "importtime", program, "state", "--help"],
        text=True,
        capture_output=True,
        timeout=60,
        check=True,
    )
    assert "raftctl.cli.main" in result.stderr and "raftctl.client" not in result.stderr


@pytest.mark.slow
def test_after_stop_does_not_load_the_consensus_core():
    """The next leader waits for `after-stop`, and a zipapp is compiled at each start."""
    heavy = ("raftctl.raft.core", "raftctl.kv.state_machine")
    assert loaded_after("import raftctl.cli.after_stop", heavy) == []
