"""Runs a module, and stops it when the example ends, even by `kill -9`.

python -m examples.webhooks.child PARENT MODULE ARGUMENTS...
"""

import runpy
import sys

from ritornello_api.commands.child import end_with

if __name__ == "__main__":
    end_with(int(sys.argv.pop(1)))
    runpy.run_module(sys.argv.pop(1), run_name="__main__")
