"""Read from a test's source code whether the test uses the topic of a fixture."""

import ast
import inspect
from typing import Any


def names_topic(test: Any) -> bool:
    """Tell whether a test's code reads the `topic` of a fixture, or calls `produce_once`.

    Such a test gets its topic before it begins, because it may lose the majority first.  Other
    tests must find no topic that they have not created.
    """
    try:
        source = inspect.getsource(test)
        # The source of a method is indented.
        tree = ast.parse(f"if True:\n{source}" if source[0].isspace() else source)
    except OSError, SyntaxError, TypeError:
        return False
    nodes = list(ast.walk(tree))
    # Kafka's clients have a method `topic`.
    called = {each.func for each in nodes if isinstance(each, ast.Call)}
    attributes = [each for each in nodes if isinstance(each, ast.Attribute)]
    # Records and jobs have an attribute `topic` too.
    owners = {
        ast.unparse(each.value).partition(".")[0]
        for each in attributes
        if each.attr == "topic" and each not in called
    }
    fixtures = set(inspect.signature(test).parameters)
    for each in nodes:
        if isinstance(each, ast.Assign) and ast.unparse(each.value) in fixtures:
            fixtures.update(map(ast.unparse, each.targets))
    return bool(owners & fixtures) or any(each.attr == "produce_once" for each in attributes)
