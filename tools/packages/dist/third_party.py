"""Writes the license texts and a CycloneDX bill of materials for the code that is linked into `sakia` on this machine.

Usage: third_party.py LICENSES_FILE SBOM_FILE

The crates come from `cargo tree`, because `cargo metadata` enables the features of the whole workspace.
"""

import html
import json
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[3]
LICENSE_FILE = re.compile(r"licen[cs]e|unlicense|copying|copyright|notice", re.IGNORECASE)

# The C library that each crate compiles: its name, its license, the file with that license, and a file and a pattern
# that give its version. The other license files in a library's directory are for parts that are not compiled.
C_LIBRARIES = {
    "glommio": ("liburing", "MIT", "liburing/LICENSE", "liburing/liburing.spec", r"Version: (\S+)"),
    "lz4-sys": ("lz4", "BSD-2-Clause", "liblz4/lib/LICENSE", "Cargo.toml", r"\+lz4-([\d.]+)"),
    "zstd-sys": ("zstd", "BSD-3-Clause", "zstd/LICENSE", "Cargo.toml", r"\+zstd\.([\d.]+)"),
}
# The C code of these crates is their own, and their licenses cover it.
OWN_C_CODE = {"ring"}


def run(*command):
    return subprocess.run(command, cwd=REPOSITORY, check=True, stdout=subprocess.PIPE, text=True).stdout


def cargo_tree(*options):
    """Returns the depth, name and version of each line."""
    tree = run("cargo", "tree", "--locked", "--package", "sakia", "--prefix", "depth", *options)
    return [(int(depth), name, version) for depth, name, version in re.findall(r"^(\d+)(\S+) v(\S+)", tree, re.M)]


def purl(name, version):
    return f"pkg:cargo/{name}@{version.replace('+', '%2B')}"


def linked_crates():
    """Returns the direct dependencies of each linked crate, beginning with `sakia`. All are package URLs."""
    dependencies, ancestors = {}, []
    for depth, name, version in cargo_tree("--edges", "normal,no-proc-macro"):
        crate = purl(name, version)
        dependencies.setdefault(crate, set())
        ancestors[depth:] = [crate]
        if depth > 0:
            dependencies[ancestors[depth - 1]].add(crate)
    return dependencies


def component(reference, name, version, license_expression):
    # Old crates have a slash instead of the operator.
    licenses = [{"expression": re.sub(r" ?/ ?", " OR ", license_expression)}]
    identity = {"bom-ref": reference, "purl": reference, "name": name, "version": version}
    return {"type": "library", **identity, "licenses": licenses}


def license_texts(package, rust_notices):
    """Returns the texts in a crate, without those of its tests and its C library, or else the standard text."""
    directory = Path(package["manifest_path"]).parent
    excluded = {"tests"}
    if package["name"] in C_LIBRARIES:
        excluded.add(C_LIBRARIES[package["name"]][2].split("/")[0])
    files = [file for file in sorted(directory.rglob("*")) if file.is_file() and LICENSE_FILE.match(file.name)]
    files = [file for file in files if file.relative_to(directory).parts[0] not in excluded]
    if files:
        return [file.read_text("utf-8", "replace") for file in files]
    choices = re.split(r" OR | ?/ ?", package["license"])
    for name in ("Apache-2.0", "MIT"):
        if name in choices:
            holders = ", ".join(package["authors"]) or f"the authors of {package['name']}"
            text = (rust_notices / "licenses" / f"{name}.txt").read_text("utf-8")
            return [text.replace("<year> <copyright holders>", holders)]
    sys.exit(f"error: {package['name']} has no license file, and there is no standard text for {package['license']}")


def main(licenses_file, sbom_file):
    rustc = dict(re.findall(r"^(.+): (.+)$", run("rustc", "--version", "--verbose"), re.M))
    rust_notices = Path(run("rustc", "--print", "sysroot").strip()) / "share/doc/rust"
    metadata = run("cargo", "metadata", "--locked", "--format-version=1", "--filter-platform", rustc["host"])
    packages = {purl(package["name"], package["version"]): package for package in json.loads(metadata)["packages"]}
    dependencies = linked_crates()
    for depth, name, version in cargo_tree("--edges", "normal,build", "--invert", "cc", "--depth", "1"):
        if depth == 1 and purl(name, version) in dependencies and name not in {*C_LIBRARIES, *OWN_C_CODE}:
            sys.exit(f"error: {name} compiles C code; add it to C_LIBRARIES or OWN_C_CODE in {__file__}")

    components = []
    users_of_text = defaultdict(list)
    for reference in list(dependencies):
        package = packages[reference]
        name, version = package["name"], package["version"]
        components.append(component(reference, name, version, package["license"]))
        # The crates without a source are those of this repository.
        if package["source"]:
            for text in license_texts(package, rust_notices):
                users_of_text[text.strip()].append(f"{name} {version} ({package['license']})")
        if name in C_LIBRARIES:
            directory = Path(package["manifest_path"]).parent
            library, license_name, license_file, version_file, pattern = C_LIBRARIES[name]
            library_version = re.search(pattern, (directory / version_file).read_text("utf-8"))[1]
            library_reference = f"pkg:generic/{library}@{library_version}"
            components.append(component(library_reference, library, library_version, license_name))
            dependencies[reference].add(library_reference)
            text = (directory / license_file).read_text("utf-8")
            users_of_text[text.strip()].append(f"{library} {library_version} ({license_name}), which is in {name}")

    sakia, *libraries = components
    std_reference = f"pkg:generic/rust-std@{rustc['release']}"
    libraries.append(component(std_reference, "rust-std", rustc["release"], "MIT OR Apache-2.0"))
    dependencies[sakia["purl"]].add(std_reference)
    page = (rust_notices / "COPYRIGHT-library.html").read_text("utf-8")
    text = re.sub(r"\n\s*\n", "\n\n", html.unescape(re.sub(r"<[^>]*>", "", page)))
    users_of_text[text.strip()].append(f"rust-std {rustc['release']} (MIT OR Apache-2.0)")

    introduction = "Sakia contains the following software. Cargo's public registry has the source of each crate.\n"
    sections = ["\n".join(["=" * 80, *sorted(set(users)), "-" * 80, text, ""]) for text, users in users_of_text.items()]
    Path(licenses_file).write_text("\n".join([introduction, *sorted(sections)]), "utf-8")
    sbom = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": {**sakia, "type": "application"}},
        "components": sorted(libraries, key=lambda library: library["purl"]),
        "dependencies": [{"ref": crate, "dependsOn": sorted(used)} for crate, used in sorted(dependencies.items())],
    }
    Path(sbom_file).write_text(json.dumps(sbom, indent=2) + "\n", "utf-8")


if __name__ == "__main__":
    main(*sys.argv[1:])
