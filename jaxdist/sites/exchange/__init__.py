"""The outer step across sites: it encodes a site's arrays, runs the protocol and applies the mean."""
