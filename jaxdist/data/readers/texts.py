"""Reads columns of a table as unchanged strings, for free text that is not a category."""

from jaxdist.data.readers.sheet import Sheet, same_name
from jaxdist.data.readers.type_inference import as_text


def texts_of(sheet: Sheet, name: str) -> list[str]:
    """The texts of a column, empty where one is missing.

    >>> from jaxdist.data.readers import table_files
    >>> table = {"English": ["Save", "save", 12], "German": ["Sichern", None, 12]}
    >>> [sheet] = table_files.read(table, ["german"])
    >>> texts_of(sheet, "english"), texts_of(sheet, "german")
    (['Save', 'save', '12'], ['Sichern', '', '12'])
    """
    columns = {same_name(title): cells for title, cells in sheet.columns.items()}
    cells = as_text(columns[same_name(name)])
    texts = [*cells.texts, ""]
    return [texts[code] for code in cells.values.tolist()]
