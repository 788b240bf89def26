"""The busiest modules as machine code, made of the same source by mypyc.

A node spends most of its processor time on a few thousand lines: frames, requests, commands, answers.  These modules
are typed throughout, and mypyc, which comes with mypy, translates them to C.  Nothing is written twice, and nothing
needs it: without a C compiler, or after a change of the source, nodes run the source as it is.

    quorate compile     translation   a copy of the source goes through mypyc and the C compiler
                        build         what came of it is kept in `built/`, with a digest of that source
    quorate node        finder        imports come from there, if the digest is still that of the source

Only nodes do this, and the tests where `make test` runs them.  The simulator and one's own programs run the source;
`tests/project/compilation` holds the two together: one seed, simulated with either, gives one trace, to the last byte.
"""
