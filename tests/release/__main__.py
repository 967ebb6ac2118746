import sys

from tests.release.parts import ROOT, STAGES
from tests.release.running import main

sys.exit(main(sys.argv[1:], STAGES, ROOT))
