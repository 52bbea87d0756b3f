"""Each module is a judge. Its `run(trial)` starts nodes, and reports a result for each test.

`NEEDS` names its programs. If it has a `prepare()`, that runs first, and may use the network.
"""
