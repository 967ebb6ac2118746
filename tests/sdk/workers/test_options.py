"""`WorkerOptions` is plain data, which programs copy, log and save."""

import copy
import pickle
from dataclasses import asdict

import msgspec
import yaml

from ritornello import WorkerOptions


def test_the_default_options_can_be_serialised():
    options = WorkerOptions()
    assert msgspec.json.decode(msgspec.json.encode(options), type=WorkerOptions) == options
    assert yaml.safe_load(yaml.safe_dump(asdict(options)))["failures_max"] == 100
    assert "failures_max=100," in repr(options)


def test_a_copy_of_the_default_limit_is_still_the_default():
    options = WorkerOptions()
    assert copy.deepcopy(options).failures_max is options.failures_max
    assert pickle.loads(pickle.dumps(options)).failures_max is options.failures_max  # noqa: S301
