"""The node, as the front end sees it: operations go in, and results and views come out."""
