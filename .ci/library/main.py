"""Fails if the library offers something that no file of tests/fixtures/releases/*/library.rs has.

With UPDATE_EXPECT=1 it writes such lines to library-next.rs instead. tests/library/signatures.rs compiles them all.

    python3 .ci/library/main.py DIRECTORY    which has rustdoc's JSON of the workspace
"""

import os
import sys
from pathlib import Path

from exports import Exports
from uses import lines

RELEASES = Path(__file__).parents[2] / "tests/fixtures/releases"
NEXT = RELEASES / "library-next.rs"
ADVICE = """
The library would have to keep these for ever. Make them private. If another crate needs a method, a field or a
variant, give it #[doc(hidden)] and a comment that begins with "Internal". If they are meant for users, or implement a
trait: UPDATE_EXPECT=1 make library"""


def main() -> int:
    released = {line for file in RELEASES.glob("*/library.rs") for line in file.read_text().splitlines()}
    new = lines(Exports(Path(sys.argv[1]))) - released
    if "UPDATE_EXPECT" in os.environ:
        NEXT.write_text("".join(f"{line}\n" for line in sorted(new)))
    unannounced = sorted(new - set(NEXT.read_text().splitlines()))
    if unannounced:
        print(*unannounced, ADVICE, sep="\n", file=sys.stderr)
    return 1 if unannounced else 0


if __name__ == "__main__":
    sys.exit(main())
