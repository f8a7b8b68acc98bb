"""Reads text files, tables and workbooks in the formats and encodings that people use."""
