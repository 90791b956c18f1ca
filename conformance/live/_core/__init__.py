"""The live cases of SPEC.md, with one module or package for each section."""
