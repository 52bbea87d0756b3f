"""Exports the objects of all models as JSON Lines, and imports them again.

`lines` has the format, and `file` reads and checks a file. Each model has a module with the types of its
lines, and `times` and `checks` have what they share. `transfer` runs an export or an import, and `staging`
makes an interrupted import safe to repeat. `damage` hides damaged objects from an export.
"""
