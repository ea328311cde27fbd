"""The client port: gRPC over HTTP/2, and JSON and web pages over HTTP/1.1 or HTTP/2.

This package is a generic server. It imports nothing about etcd, SQL or Raft.
"""
