"""Placeholders in the messages of software, such as %s, {name} and icons, which a translation must keep."""

import re

# The marks that stand for placeholders, from Unicode's private use area. Such characters in the input are
# icons. They are treated as placeholders too, because a vocabulary reserves more of them as its own marks.
MARKS = tuple(chr(0xE000 + i) for i in range(8))
PLACEHOLDER = re.compile(
    r"%\([^()]*\)[#0 +-]*\d*(?:\.\d+)?[a-zA-Z]"  # %(count)d
    r"|%\d+(?:\$[a-zA-Z])?"  # %1, %1$s
    r"|%[#0+-]*\d*(?:\.\d+)?[sdifrgxc](?![a-zA-Z])"  # %s, %.2f
    r"|%%"
    r"|\{\{[^{}]*\}\}|\{[^{}]*\}"  # {name}
    r"|</?[a-zA-Z][^<>]*>"  # <b>
    r"|https?://[^\s<>\"']+"
    r"|[\ue000-\uf8ff]"
)


def hide(text: str) -> tuple[str, tuple[str, ...]] | None:
    """Replaces placeholders, tags and addresses by marks; None if there are too few marks.

    >>> text, placeholders = hide("%s of {total} files")
    >>> text == f"{MARKS[0]} of {MARKS[1]} files", placeholders
    (True, ('%s', '{total}'))
    """
    placeholders = tuple(PLACEHOLDER.findall(text))
    if len(placeholders) > len(MARKS):
        return None
    marks = iter(MARKS)
    return PLACEHOLDER.sub(lambda _: next(marks), text), placeholders


def hide_same(text: str, placeholders: tuple[str, ...]) -> str | None:
    """Replaces the placeholders of a translation by the marks of its source; None if the two differ.

    >>> hide_same("{total} Dateien, davon %s", ("%s", "{total}")) == f"{MARKS[1]} Dateien, davon {MARKS[0]}"
    True
    >>> hide_same("Dateien", ("%s",))
    """
    left = dict(enumerate(placeholders))
    places = []
    for placeholder in PLACEHOLDER.findall(text):
        place = next((i for i, x in left.items() if x == placeholder), None)
        if place is None:
            return None
        del left[place]
        places.append(place)
    if left:
        return None
    marks = iter(MARKS[place] for place in places)
    return PLACEHOLDER.sub(lambda _: next(marks), text)


def show(text: str, placeholders: tuple[str, ...]) -> str:
    """Puts the placeholders back.

    >>> show(hide("%s files")[0], ("%s",))
    '%s files'
    """
    return text.translate(dict(zip(map(ord, MARKS), placeholders, strict=False)))
