"""The application areas, each with its data, models and tasks."""
