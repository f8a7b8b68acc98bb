"""Tables, plots and HTML reports, made from the metrics records of runs."""
