"""The text layer between a request and a token session, shared by the command line, the HTTP API and the Python client.

``request`` describes a request, ``catalogue`` lists the target models, and ``vocabulary`` tokenizes and detokenizes.
``reading`` consumes a session. On top of it, ``answer`` streams a response and ``generation`` collects a whole one.
``figures`` holds a response's statistics.
"""
