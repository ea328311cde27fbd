/* One node of Canonical's dqlite with its default settings. Usage: node ID ADDRESS DIRECTORY.
 *
 * The node with ID 1 starts a cluster, and the load generator adds the others to it. The program
 * prints a line when it listens, and exits when its standard input is closed.
 */
#include <dqlite.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>

int main(int argc, char **argv)
{
	dqlite_node *node;
	if (argc != 4) {
		fputs("usage: node ID ADDRESS DIRECTORY\n", stderr);
		return 2;
	}
	signal(SIGPIPE, SIG_IGN);
	if (dqlite_node_create(strtoull(argv[1], NULL, 10), argv[2], argv[3], &node) ||
	    dqlite_node_set_bind_address(node, argv[2]) || dqlite_node_start(node)) {
		fprintf(stderr, "cannot start dqlite on %s in %s\n", argv[2], argv[3]);
		return 1;
	}
	int version = dqlite_version_number();
	printf("%d.%d.%d\n", version / 10000, version / 100 % 100, version % 100);
	fflush(stdout);
	while (getchar() != EOF) {
	}
	_Exit(0);
}
