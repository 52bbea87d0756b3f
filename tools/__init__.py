"""Programs that maintain this repository. The package does not need them."""
