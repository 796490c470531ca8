"""The package's annotations can be read, as `inspect.signature`, `help` and mocks do.

Python evaluates an annotation when something reads it.  A module whose annotations name what
exists only for the type checker needs `from __future__ import annotations`.
"""

import importlib
import inspect
import pkgutil
from annotationlib import get_annotations

import distlog

# The first runs a command, and the second needs django-celery-beat and a configured Django.
NOT_IMPORTABLE = ("distlog.__main__", "distlog.celery.django_scheduler")


def definitions_in(owner, module_name):
    """Yield the functions and classes that a module or class defines, and their members."""
    for member in list(vars(owner).values()):
        if isinstance(member, property):
            member = member.fget
        elif isinstance(member, classmethod | staticmethod):
            member = member.__func__
        is_definition = inspect.isfunction(member) or inspect.isclass(member)
        if is_definition and member.__module__ == module_name:
            yield member
            if inspect.isclass(member):
                yield from definitions_in(member, module_name)


def test_annotations_evaluate():
    problems = []
    for _, name, _ in pkgutil.walk_packages(distlog.__path__, "distlog."):
        if name in NOT_IMPORTABLE:
            continue
        for definition in definitions_in(importlib.import_module(name), name):
            try:
                get_annotations(definition)
            except (AttributeError, NameError, TypeError) as error:
                problems.append(f"{name}.{definition.__qualname__}: {error}")
    assert problems == []
