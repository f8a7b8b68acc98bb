"""What algorithms and configs learn."""
