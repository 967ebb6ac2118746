"""The login of people through an OIDC provider. Its modules need the extra `login`."""
