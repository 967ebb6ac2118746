"""One entry in `INSTALLED_APPS` gives a project its app and its functions."""

import asyncio
import re

import pytest

import ritornello


@pytest.mark.live
def test_a_function_of_an_installed_app_writes_a_row(shop, ritornello_server):
    with ritornello_server.run(shop.app):
        number = shop.durable.book.start("rent").result()
    assert shop.Entry.objects.get(pk=number).text == "rent"


OWN = ritornello.App()
OWN.function(name="own")(asyncio.sleep)


@pytest.fixture
def app_of(shop):  # noqa: ARG001 - it starts Django
    """Makes an app from a setting, as the start of Django does."""
    from django.test import override_settings

    from ritornello.django import conf

    def made(setting):
        with override_settings(RITORNELLO=setting):
            app = conf.project_app.__wrapped__()
            conf.add_own_hooks(app)
        return app

    return made


def test_the_setting_gives_the_app_its_cluster_and_hooks(app_of):
    setting = {"URL": "a:1, b:2", "TOKEN": None, "OPTIONS": {"close_s": 7}}
    app = app_of({**setting, "HOOKS": ["ritornello.Hooks"]})
    assert app._parts.join((), None, None) == ("http://a:1", "http://b:2")
    assert (app._parts.options.close_s, [type(one) for one in app.hooks]) == (7, [ritornello.Hooks])
    assert app_of({"APP": f"{__name__}.OWN"}) is OWN.sync


def test_a_wrong_setting_is_refused_with_the_cure(app_of):
    from django.core.exceptions import ImproperlyConfigured

    for setting, said in (
        ("http://a", "must be a dict"),
        ({"urls": "a"}, "did you mean URL?"),
        ({"URL": "ftp://a"}, "\"URL\"]: 'ftp://a' is not a valid address"),
        ({"OPTIONS": {"nope": 1}}, "nope"),
        ({"HOOKS": "a.B"}, "write ['a.B']"),
        ({"HOOKS": ["os.nope"]}, '"HOOKS"]: Module "os" does not define'),
        ({"HOOKS": ["os.getcwd"]}, "must inherit from ritornello.Hooks"),
        ({"APP": "os.path"}, "is a module: name an app"),
        ({"APP": f"{__name__}.OWN", "URL": "a"}, "URL has no effect"),
    ):
        with pytest.raises(ImproperlyConfigured, match=re.escape(said)):
            app_of(setting)


def test_system_checks_find_another_app_and_a_database_without_autocommit(shop, monkeypatch):
    from django.conf import settings
    from django.core.checks import run_checks

    assert run_checks(tags=["ritornello"]) == []
    monkeypatch.setattr(shop.durable, "own", OWN, raising=False)
    monkeypatch.setitem(settings.DATABASES["other"], "AUTOCOMMIT", value=False)
    entry = {"BACKEND": "ritornello.django.tasks.Backend", "URL": "a"}
    monkeypatch.setattr(settings, "TASKS", {"default": entry}, raising=False)
    other_app, manual, misplaced = run_checks(tags=["ritornello"])
    assert "TASKS['default']['URL'] has no effect" in misplaced.msg
    assert '{"APP": "tests.sdk.django.project.shop.durable.own"}' in other_app.hint
    assert "'other' has AUTOCOMMIT off" in manual.msg
