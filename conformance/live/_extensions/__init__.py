"""The live cases of the extensions, with one module or package for each document in `spec/`."""
