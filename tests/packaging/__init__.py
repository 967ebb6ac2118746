"""The wheels, the image, the unit and the ways to install them."""
