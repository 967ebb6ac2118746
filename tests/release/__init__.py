"""The tests of the files of `make release`, and the parts of `make test-release`."""
