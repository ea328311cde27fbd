"""The HTTP/2 protocol (RFC 9113) and HPACK (RFC 7541), without I/O and without a clock."""
