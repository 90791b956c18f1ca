"""Live cases that apply to every role: framing, links, certificates and placement reports."""
