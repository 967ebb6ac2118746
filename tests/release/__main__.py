import sys

from tests.release.parts import PARTS, ROOT
from tests.release.running import main

sys.exit(main(sys.argv[1:], PARTS, ROOT))
