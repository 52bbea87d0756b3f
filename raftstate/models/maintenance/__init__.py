"""The rows of integrations that `upkeep` must clear without their frameworks."""
