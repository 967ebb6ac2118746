"""The app of the workers."""

import ritornello
from tests.soak.functions import Functions

app = ritornello.App()
Functions(app)
