"""What several commands need: options, output and signals."""
