"""Values that the client of 0.9.0 has pickled still load, although some classes have moved."""

import os
import pickle
import subprocess
import sys

import pytest

import distlog
from distlog import errors
from tests.compat import pickled_values
from tests.support.released import RELEASES, variables


def test_pickles_of_a_release_load(tmp_path):
    command = [sys.executable, pickled_values.__file__, tmp_path]
    environment = os.environ | variables(RELEASES["0.9.0"].source)
    version, described = pickle.loads(subprocess.check_output(command, env=environment))
    assert version == "0.9.0"
    for name, (value, old_repr) in described.items():
        kind = getattr(distlog, name, None) or getattr(errors, name)
        assert type(value) is (dict if issubclass(kind, dict) else kind)
        if " at 0x" not in old_repr:
            assert repr(value) == old_repr

    batch, _ = described["Batch"]
    assert batch.values() == [b"a"]
    job, _ = described["Job"]
    assert (job.key, job.value, job.attempt) == (b"k", b"a", 1)
    assert job.headers[0][1] is distlog.NULL
    with pytest.raises(errors.InvalidRequest, match="a copy"):
        job.accept()
    confirmation, _ = described["Confirmation"]
    confirmation.wait()
