"""gRPC over HTTP/2: message framing, deadlines, status codes, server-side calls and a client."""
