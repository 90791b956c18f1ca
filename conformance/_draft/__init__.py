"""The core of the specification as an Internet-Draft in RFCXML v3 (RFC 7991), made from SPEC.md.

    python -m conformance._draft > draft-dsdp-core-00.xml
    xml2rfc --no-network --text --html draft-dsdp-core-00.xml

``document`` has the front page and the sections, ``blocks`` paragraphs, lists and tables, ``figures`` what has to be
folded, ``inline`` key words and cross-references, ``references`` the cited works.
"""
