"""How workers average: over all of them in `reduction`, and over neighbors in `mixing`."""
