"""Lists what others have written of the released program, with the texts of their licences.

    python3 .ci/components.py FILE

The crates are those that cargo links on this machine, and the system's libraries those that .ci/static adds. A
component for which no text is found is an error.
"""

import html
import json
import re
import subprocess
import sys
import textwrap
from dataclasses import dataclass
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).resolve().parent.parent
COMMON = Path("/usr/share/common-licenses")
LICENCE_FILE = re.compile(r"licen[cs]e|unlicense|copying|copyright|notice", re.IGNORECASE)

# Code of others inside a crate: its name, the licence under which we take it, and the files with that.
BUNDLED = {
    "glommio": [("liburing", "MIT", ["liburing/LICENSE"])],
    "librocksdb-sys": [
        ("RocksDB", "Apache-2.0 AND BSD-3-Clause", ["rocksdb/LICENSE.Apache", "rocksdb/LICENSE.leveldb"]),
        ("Snappy", "BSD-3-Clause", ["snappy/COPYING"]),
    ],
    "lua-src": [("Lua 5.1", "MIT", ["lua-5.1.5/lua.h"])],
    "lz4-sys": [("LZ4", "BSD-2-Clause", ["liblz4/lib/LICENSE"])],
    "regex-syntax": [("Unicode tables", "Unicode-DFS-2016", ["src/unicode_tables/LICENSE-UNICODE"])],
    "ring": [
        ("fiat-crypto", "Apache-2.0", ["third_party/fiat/LICENSE"]),
        ("once_cell", "MIT", ["src/polyfill/once_cell/LICENSE-MIT"]),
    ],
    "tikv-jemalloc-sys": [("jemalloc", "BSD-2-Clause", ["jemalloc/COPYING"])],
    "tracing-core": [("spin", "MIT", ["src/spin/LICENSE"])],
    "zstd-sys": [("Zstandard", "BSD-3-Clause", ["zstd/LICENSE"])],
}
# Only build scripts use these crates, but what they compile is linked.
SOURCES = ["lua-src"]
# Crates that link a library, and bundle nothing or are covered above or below.
OTHER_LINKS = ["mlua-sys", "openssl-sys"]

# An archive of the system, the name and licence of its library, and the texts to which Debian's notice refers.
SYSTEM = [
    ("libc.a", "GNU C Library", "LGPL-2.1-or-later", ["LGPL-2.1"]),
    ("libstdc++.a", "libstdc++ and libgcc", "GPL-3.0-or-later WITH GCC-exception-3.1", ["GPL-3"]),
    ("libssl.a", "OpenSSL", "Apache-2.0", ["Apache-2.0"]),
]

INTRODUCTION = """\
The components of haypile

haypile is under the Apache License 2.0. Its program contains the work of others that is listed here. The numbers in
brackets refer to the texts after the list. The source of each crate, also of those under the Mozilla Public License, is
published on crates.io under its name and version, and is used unchanged.

The program of the tarball and of the container image contains the GNU C Library, libstdc++, libgcc and OpenSSL. That of
the Debian package uses the system's instead. The GNU C Library is under the GNU Lesser General Public License, version
2.1 or later. Its source is the source package named below, which is offered beside the release. You may modify it and
link haypile with your version: install that, and run `make dist` in haypile's source.

The image also contains Debian packages. /var/lib/dpkg/status lists them, and /usr/share/doc has their licences.
"""


@dataclass
class Component:
    name: str
    licence: str
    texts: list[str]


def run(*command: str) -> str:
    return subprocess.run(command, cwd=REPOSITORY, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def read(path: Path) -> str:
    text = path.read_text(encoding="utf-8", errors="replace")
    if path.suffix == ".h":
        return text[text.rindex("/****") : text.rindex("****/") + 5]
    if path.suffix == ".html":
        lines = html.unescape(re.sub(r"<[^>]+>", "", text)).splitlines()
        return "\n".join(line.strip() for line in lines if line.strip())
    return text


def standard_text(crate: dict[str, Any], templates: Path) -> str:
    """For a crate that names its licence, but was published without the text."""
    if "Apache-2.0" in crate["license"] and " AND " not in crate["license"]:
        return read(COMMON / "Apache-2.0")
    if crate["license"] == "MIT" and crate["authors"]:
        terms = read(templates / "MIT.txt")
        return f"Copyright (c) {', '.join(crate['authors'])}\n\n{terms[terms.index('Permission is') :]}"
    sys.exit(f"{crate['name']} has no text of its licence, {crate['license']}")


def crates(templates: Path) -> list[Component]:
    tree = run("cargo", "tree", "--locked", "--edges", "normal,no-proc-macro", "--prefix", "none")
    linked = {tuple(line.split()[:2]) for line in tree.splitlines()}
    found = []
    for crate in json.loads(run("cargo", "metadata", "--locked", "--format-version", "1"))["packages"]:
        name, version, folder = crate["name"], crate["version"], Path(crate["manifest_path"]).parent
        if not crate["source"] or ((name, f"v{version}") not in linked and name not in SOURCES):
            continue
        if crate["links"] and name not in BUNDLED and name not in OTHER_LINKS:
            sys.exit(f"{name} links a library: add it to BUNDLED or OTHER_LINKS in {__file__}")
        files = sorted(path for path in folder.iterdir() if path.is_file() and LICENCE_FILE.match(path.name))
        texts = [read(path) for path in files] or [standard_text(crate, templates)]
        found.append(Component(f"{name} {version}", crate["license"], texts))
        for inner, licence, paths in BUNDLED.get(name, []):
            found.append(Component(f"{inner}, in {name}", licence, [read(folder / path) for path in paths]))
    return found


def system() -> list[Component]:
    found = []
    for archive, name, licence, common in SYSTEM:
        path = Path(run("c++", f"-print-file-name={archive}")).resolve()
        package = run("dpkg-query", "--search", str(path)).split(": ")[0]
        source = run("dpkg-query", "--show", "--showformat", "${source:Package}=${source:Version}", package)
        notice = Path("/usr/share/doc", package.split(":")[0], "copyright")
        texts = [read(notice), *(read(COMMON / text) for text in common)]
        found.append(Component(f"{name}, from the source package {source}", licence, texts))
    return found


def render(components: list[Component]) -> str:
    # Most crates have the same few texts, laid out in their own ways.
    texts: dict[str, tuple[int, str]] = {}
    lines = [INTRODUCTION]
    for component in components:
        numbers = {texts.setdefault(" ".join(text.split()), (len(texts) + 1, text))[0] for text in component.texts}
        lines.append(f"{component.name}: {component.licence} {sorted(numbers)}")
    lines += [f"\n{f' [{number}] ':=^79}\n\n{textwrap.dedent(text).strip()}" for number, text in texts.values()]
    return "\n".join(lines) + "\n"


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    rust = Path(run("rustc", "--print", "sysroot"), "share/doc/rust")
    library = [read(rust / "COPYRIGHT-library.html"), read(COMMON / "Apache-2.0")]
    standard = Component(f"Rust's standard library {run('rustc', '--version').split()[1]}", "MIT OR Apache-2.0", library)
    Path(sys.argv[1]).write_text(render([*system(), standard, *crates(rust / "licenses")]), encoding="utf-8")


if __name__ == "__main__":
    main()
