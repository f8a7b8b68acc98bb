"""The folder or bucket that sites share: its files, their encryption and their signatures."""
