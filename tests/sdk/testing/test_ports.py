import subprocess
import sys

import pytest

from ritornello.testing.ports import free_ports

pytestmark = pytest.mark.live


FIND = """
import sys
from ritornello.testing import ports
ports._PORTS = [int(sys.argv[1])]
print(ports.free_ports(1))
"""


def test_another_process_does_not_get_a_port_whose_server_has_not_started() -> None:
    (port,) = free_ports(1)
    found = subprocess.check_output([sys.executable, "-c", FIND, str(port)], text=True)  # noqa: S603
    assert found == "[]\n"
