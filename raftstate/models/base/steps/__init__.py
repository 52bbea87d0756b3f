"""Steps: named calls whose results are stored. Workflows and jobs share this code."""
