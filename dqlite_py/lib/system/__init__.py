"""Access to the operating system: clock, threads, disk, network and TLS.

The clock, threads, disk and network implement the interfaces of ``dqlite_py.lib.seams``, which tests
replace with fakes.
"""
