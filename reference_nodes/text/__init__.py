"""The text layer between a request and a token session, shared by the command line, the HTTP API and the Python client.

``request`` describes a request, ``catalogue`` lists the target models, and ``vocabulary`` tokenizes and detokenizes.
``_session_stream`` consumes a session. On top of it, ``_response`` streams a response and ``generation`` collects a
whole one.
``_session_stats`` holds a response's statistics.
"""
