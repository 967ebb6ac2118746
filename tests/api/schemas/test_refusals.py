"""Errors that are raised for invalid requests."""

import importlib
import pkgutil

import ritornello_api


def test_no_module_has_an_exception_that_it_raises_again() -> None:
    """Each time it is raised, an exception keeps the frames that it passes, with their objects."""
    for module in pkgutil.walk_packages(ritornello_api.__path__, "ritornello_api."):
        if not module.name.endswith("__main__"):
            values = vars(importlib.import_module(module.name)).values()
            assert not [one for one in values if isinstance(one, BaseException)], module.name
