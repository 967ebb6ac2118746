"""An app and its image, for the workers of the Helm chart."""
