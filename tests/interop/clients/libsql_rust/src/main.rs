// Building this compiles the dependencies that the tests in tests/interop/libsql_clients share.
fn main() {}
