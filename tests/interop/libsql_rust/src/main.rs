// Building this compiles the dependencies that the tests in tests/libsql_clients share.
fn main() {}
