"""Tests that only Windows' Python runs. `make test-all PART=windows` starts it under Wine."""
