"""Plain asyncio gives the right result in a function, or is refused before any effect."""
