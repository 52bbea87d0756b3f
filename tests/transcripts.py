"""Checks the core with transcripts: `python -m tests.transcripts [--json FILE|-] [--rewrite]
[DIR_OR_FILE...]`.

Without a path, it uses etcd's transcripts, which are not part of this repository.
`tests/proofs/transcripts/ours` has our own in the same format. Each documents one behaviour, which its first
comment describes.

--rewrite first replaces the outputs in the named files by the core's current ones. A rewritten file shows
what the core does, but not that it is right. So read the changes (`git diff`) before you keep them.

Exit codes: 0: at least one file was run, and all passed; 1: a file failed, or none was found; 2: wrong usage.
"""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path

from tests.proofs.transcripts.runner import Failure, default_paths, find_files, judge, rewrite


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.transcripts", description=__doc__)
    parser.add_argument("paths", nargs="*", type=Path, metavar="DIR_OR_FILE")
    parser.add_argument(
        "--json", metavar="FILE|-", help="write the verdicts as JSON; -: to stdout, and nothing else there"
    )
    parser.add_argument("--rewrite", action="store_true", help="replace the outputs in the named files")
    options = parser.parse_args(arguments)
    if options.rewrite and not options.paths:
        parser.error("--rewrite changes files, so name them: for instance tests/proofs/transcripts/ours")
    paths = options.paths or default_paths()
    for path in paths:
        if not path.exists():
            parser.error(f"{path} does not exist; name transcripts, or set RAFTSTATE_TRANSCRIPTS")

    verdicts: list[tuple[Path, Failure | None]] = []
    for path in find_files(paths):
        # A rewritten file is run a second time. It fails if its outputs differ from run to run.
        failure = (rewrite(path) if options.rewrite else None) or judge(path)
        verdicts.append((path, failure))
        if options.json != "-":
            print(f"ok   {path}" if failure is None else f"FAIL {path}: {failure}\n{failure.diff()}")

    failed = sum(failure is not None for _, failure in verdicts)
    passed = len(verdicts) - failed
    if options.json is not None:
        _write_json(options.json, passed, failed, verdicts)
    if options.json != "-":
        print(f"{passed} passed, {failed} failed")
    return 0 if passed > 0 and failed == 0 else 1


def _write_json(target: str, passed: int, failed: int, verdicts: list[tuple[Path, Failure | None]]) -> None:
    files = [
        {"path": str(path), "ok": failure is None}
        | (
            {}
            if failure is None
            else {"line": failure.line, "got": failure.got, "expected": failure.expected}
        )
        for path, failure in verdicts
    ]
    text = json.dumps({"passed": passed, "failed": failed, "files": files}, indent=2) + "\n"
    if target == "-":
        sys.stdout.write(text)
    else:
        Path(target).write_text(text, encoding="utf-8")


if __name__ == "__main__":
    sys.exit(main())
