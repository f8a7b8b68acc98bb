"""Replaces `--options FILE` by the flags that this TOML file stands for, so that both get the same checks."""

import contextlib
import os
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, get_args

from jaxdist.errors import Refused
from jaxdist.run.config import command_line, operational
from jaxdist.run.config.repeated_flags import Flag, looks_like_flag, split_flags
from jaxdist.run.experiment import Experiment
from jaxdist.sites import key_files
from jaxdist.storage.toml_options import read_options
from jaxdist.utils.annotations import read_option_types, read_signature

OPTION = "options"
SCHEMA = "schema"


class Expansion(NamedTuple):
    """A command line without `--options`.

    Attributes:
      words: its own words, and the flags of the file.
      file: the path of the file; empty if there is none.
      has_members: whether it is a consortium file.
      names: the options whose values come from the file.
      entries: the flags of these options, with which `words` ends.
    """

    words: Sequence[str]
    file: str = ""
    has_members: bool = False
    names: tuple[str, ...] = ()
    entries: tuple[Flag, ...] = ()


def expand(function: Callable[..., Any], words: Sequence[str]) -> Expansion:
    """Adds the entries of the file to the command line of a config's function, whose own flags win.

    Raises:
      Refused: the file is invalid, or it has members, and a flag contradicts it or the key is no member's.
    """
    parameters = read_signature(function).parameters
    flags = split_flags(words)
    files = [flag.values for flag in flags if flag.name == OPTION]
    if not files or OPTION in parameters or command_line.HELP.intersection(words):
        return Expansion(words)
    if len(files) > 1 or len(files[0]) != 1:
        raise Refused("--options takes one TOML file: write --options options.toml")
    ((file,),) = files
    flags = [flag for flag in flags if flag.name != OPTION]

    entries = read_options(file)
    members = entries.get(key_files.MEMBERS)
    has_members = isinstance(members, Mapping) and key_files.MEMBERS not in parameters
    if has_members:
        entries = _replace_members(file, entries, flags, parameters)
    if isinstance(entries.get(SCHEMA), Mapping) and not _has_fields(function, SCHEMA):
        entries[SCHEMA] = file  # The reader of schemas finds this table there.

    typed = {_identify_option(flag, parameters): flag for flag in flags if flag.name}
    expanded = [word for flag in flags for word in flag.words]
    names = []
    added = []
    for entry in _make_flags(file, entries, function):
        name = _identify_option(entry, parameters)
        if name not in typed:
            expanded += entry.words
            names.append(name)
            added.append(entry)
        elif has_members and not _is_chosen_by_site(name) and not _agree(typed[name], entry):
            raise Refused(
                f"{' '.join(typed[name].words)} contradicts {file}, which gives {' '.join(entry.words)}: "
                "leave out the flag, or change the file at all sites"
            )
    return Expansion(expanded, file, has_members, tuple(names), tuple(added))


def _is_chosen_by_site(name: str) -> bool:
    """Whether a flag may replace an entry of a consortium file."""
    from jaxdist.sites import consortium

    of_sites = (*consortium.LOCAL_OPTIONS, *consortium.PRIVACY_LIMITS, "deadline_seconds")
    return name in of_sites or name in operational.NAMES


@contextlib.contextmanager
def naming_entry(expansion: Expansion, parse: Callable[[Sequence[str]], None]) -> Iterator[None]:
    """A context in which a `Refused` names the file of options, and the entry that `parse` rejects."""

    def find_error(words: Sequence[str]) -> str:
        try:
            parse(words)
        except Refused as error:
            return "" if str(error).startswith("Required") else str(error)
        return ""

    try:
        yield
    except Refused as error:
        if not expansion.file:
            raise
        added = sum(len(entry.words) for entry in expansion.entries)
        typed = expansion.words[: len(expansion.words) - added]
        error.args = (f"with the options in {expansion.file}: {error}",)
        for entry in () if find_error(typed) else expansion.entries:
            reason = find_error([*typed, *entry.words])
            if reason:
                error.args = (f"with the entry {entry.name} of {expansion.file}: {reason}",)
                break
        raise


def check_site(expansion: Expansion, experiment: Experiment) -> None:
    """Rejects a config that has dropped the members or the privacy of a consortium file."""
    if not expansion.has_members:
        return
    from jaxdist.sites import consortium  # A run without sites does not import it.

    joint = experiment.joint
    if joint is None or joint.members_file is None:
        raise Refused(
            f"{expansion.file} has members, and this experiment is no site that signs: add the shared folder "
            "to the file, and give the experiment joint=site.make_joint() of jd.options.Site"
        )
    consortium.check_protection(joint, experiment.privacy)


def _replace_members(
    file: str, entries: Mapping[str, Any], flags: Sequence[Flag], parameters: Collection[str]
) -> dict[str, Any]:
    """The entries with the options of this site in place of the table of members."""
    from jaxdist.sites import consortium

    members = key_files.read_members(file)
    if "signing_key_file" not in parameters or "members_file" not in parameters:
        raise Refused(
            f"{file} has members, and the config lacks the options signing_key_file and members_file: give "
            "it the group jd.options.Site"
        )
    for name in entries.keys() & {"site", "sites", "members_file"}:
        raise Refused(f"{file} has {name}, which follows from its members: remove it")

    key_file = entries.get("signing_key_file") or os.environ.get(key_files.KEY_VARIABLE)
    for flag in flags:
        if flag.name == "signing_key_file" and flag.values:
            key_file = flag.values[0]
    if not key_file:
        raise Refused(
            f"the members of {file} sign what they write: write --signing-key-file FILE with the key of this "
            "site, from jaxdist key FILE --name NAME"
        )

    reserved = key_files.MEMBERS, consortium.ENCRYPTED
    options = {name: value for name, value in entries.items() if name not in reserved}
    site = key_files.find_site(key_file, members, file)
    return options | {"site": site, "sites": len(members), "members_file": file}


def _make_flags(
    file: str, entries: Mapping[str, Any], owner: Any, prefix: str = ""
) -> Iterator[Flag]:
    """The flag of each entry. `owner` is the function, or the type or the default of a nested option."""
    for key, value in entries.items():
        name = key.replace("-", "_")
        if not re.fullmatch(r"\w[\w.]*", name) or name == "help" or name.startswith("tyro"):
            raise Refused(f"{file} has {prefix + key!r}: expected the name of an option")
        hint, default = _describe_option(owner, name)
        if isinstance(value, Mapping):
            inner = default if isinstance(default, Mapping) else hint
            yield from _make_flags(file, value, inner, f"{prefix}{name}.")
            continue

        flag = _spell_flag(prefix + name)
        if isinstance(value, list):
            values = list(_format_values(file, prefix + key, value, hint))
            # After an equals sign, a value that looks like a flag is none.
            is_plain = not any(map(looks_like_flag, values))
            words = [flag, *values] if is_plain else [f"{flag}={x}" for x in values]
        elif hint is bool and isinstance(default, bool):
            if not isinstance(value, bool):
                raise Refused(f"{file} has {prefix + key} = {value!r}: expected true or false")
            words = [flag if value else _spell_flag(f"{prefix}no-{name}")]
        else:
            words = [f"{flag}={_format_value(value, hint)}"]
        yield Flag(split_flags(words)[1].name, words)


def _spell_flag(name: str) -> str:
    """The parser keeps an underscore at either end of a name, as in `lambda_`."""
    return "--" + re.sub(r"(?<=[^\W_])_(?=[^\W_])", "-", name)


def _format_values(file: str, key: str, values: Sequence[Any], hint: Any) -> Iterator[str]:
    for value in values:
        if isinstance(value, list):
            yield from _format_values(file, key, value, hint)
        elif isinstance(value, Mapping):
            raise Refused(f"{file} has the table {value!r} in {key}: expected numbers or texts")
        else:
            yield _format_value(value, hint)


def _format_value(value: Any, hint: Any) -> str:
    """TOML reads 1e3 as a float, which the flag of an integer accepts only in that spelling."""
    takes_floats = any(kind in (float, str) for kind in (hint, *get_args(hint)))
    if isinstance(value, float) and value.is_integer() and not takes_floats:
        return str(int(value))
    return str(value)


def _describe_option(owner: Any, name: str) -> tuple[Any, Any]:
    """The type and the default of an option; None if it is unknown, which the parser then reports."""
    if isinstance(owner, Mapping):
        return type(owner.get(name)), owner.get(name)
    try:
        parameter = read_signature(owner).parameters[name]
    except KeyError, TypeError, ValueError:
        return None, None
    hints = read_option_types(owner)
    return hints.get(name, type(parameter.default)), parameter.default


def _has_fields(function: Callable[..., Any], name: str) -> bool:
    hint, default = _describe_option(function, name)
    is_record = hasattr(hint, "__dataclass_fields__") or hasattr(hint, "_fields")
    return is_record or isinstance(default, Mapping)


def _identify_option(flag: Flag, parameters: Collection[str]) -> str:
    """One name for all flags of an option, such as `--resident` and `--no-resident`."""
    name = flag.name
    if name not in parameters and not flag.values:
        name = re.sub(r"(^|\.)no_(\w+)$", r"\1\2", name)
    return name


def _agree(first: Flag, second: Flag) -> bool:
    if not first.values and not second.values:
        return first.name == second.name
    with contextlib.suppress(ValueError):
        return list(map(float, first.values)) == list(map(float, second.values))
    return first.values == second.values
