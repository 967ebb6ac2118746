"""Two apps and their image, for the workers of the Helm chart."""
