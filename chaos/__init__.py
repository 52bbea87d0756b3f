"""Tools that try to break raftstate and judge the result.

    history      records what clients did and saw, one event per line. All tools here use this format
    checker/     decides whether a history is linearizable. If not, it finds the smallest part that shows why
    sim/         the deterministic simulator: real consensus, driver and machine in a simulated world
    live/        runs real nodes under faults, and judges what their clients saw
    runner/      runs the scenarios whose programs keep notes: folder/, models/, discovery/, values/, fleet/
    logs         keeps the logs of a run of real processes
    postgres_server, errors  a PostgreSQL of its own, also for benchmarks and tests
    invariants/  the rules that must hold, one per module
    ledger/      the newest recorded run of the simulator, and of real nodes

Only `sim` uses raftstate's inner parts. Everything else uses its public interfaces.
"""
