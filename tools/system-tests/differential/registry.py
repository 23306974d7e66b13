"""The scenarios and the deliberate differences that the modules in areas/ declare."""

import importlib
import pkgutil
import re
from typing import Callable, NamedTuple

from differential import areas

ANY = object()


class Scenario(NamedTuple):
    function: Callable
    api: str
    first: int
    last: int | None

    def versions(self, advertised):
        """Returns the versions in which the scenario runs, given the versions of each API that Sakia advertises."""
        versions = advertised.get(self.api, ())
        return [
            version for version in versions if self.first <= version and (self.last is None or version <= self.last)
        ]


class Deliberate(NamedTuple):
    """A class of differences that is accepted. `name` identifies it in docs/COMPATIBILITY.md."""

    name: str
    api: str
    field: str
    case: str
    entry: str
    kafka: object
    sakia: object

    def matches(self, difference):
        return (
            re.fullmatch(self.api, difference.api)
            and re.fullmatch(self.field, difference.field)
            and re.search(self.case, f"{difference.case} (v{difference.version})")
            and re.search(self.entry, difference.entry)
            and self.kafka in (ANY, difference.kafka)
            and self.sakia in (ANY, difference.sakia)
        )


class Area:
    """The declarations of one module in areas/, which must name it `area`.

    An area with a `config` runs against brokers of its own, which have these additional keys. One that `is_clustered`
    runs against three brokers, and its scenarios get a `ClusterSession`.
    """

    def __init__(self, config=None, is_clustered=False):
        self.config, self.is_clustered = config, is_clustered
        self.scenarios, self.deliberate_differences = [], []

    def scenario(self, api, first=0, last=None):
        """Registers `function(session, version)` to run for each version of `api` from `first` to `last`."""

        def register(function):
            self.scenarios.append(Scenario(function, api, first, last))
            return function

        return register

    def deliberate(self, name, api, field, case="", entry="", kafka=ANY, sakia=ANY):
        """Accepts differences. `api` and `field` are regular expressions that must match in full.

        `case` is searched for in "SCENARIO: LABEL (vVERSION)", and `entry` in the keys of the enclosing array entries.
        """
        self.deliberate_differences.append(Deliberate(name, api, field, case, entry, kafka, sakia))


def load_areas():
    names = sorted(module.name for module in pkgutil.iter_modules(areas.__path__))
    return {name: importlib.import_module(f"{areas.__name__}.{name}").area for name in names}
