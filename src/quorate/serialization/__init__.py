"""Python values as bytes, by their declared types: what is written is what is read back.

    codec          the state of a class and the arguments of a call, as bytes and back
    declarations   from an annotation to its form
    forms          how the values of one declaration are written and read
    plain          a state as plain values, for migrations
    records        the same for dataclasses, `msgspec.Struct` and typed dicts

For every value that a declaration allows, reading gives an equal value with equal types all the way down, objects that
were shared are shared again, and no code of a class runs (no `__init__`, no `__post_init__`).  Every other value is
refused when it is written, with its place.  Equal values give equal bytes on every node.

The bytes are msgpack.  A value whose class is exactly the declared one looks as msgspec itself writes it, so snapshots
and logs of Quorate 0.1 can be read.  What msgpack has no form for is a *mark*: an extension of type 1 with a word and
what belongs to it.

    same          an object that came before: its number among the changeable objects, in the order of writing
    class         an object of another class than its place suggests: the class's name, and the object
    int           an integer of more than 64 bits
    fold          the second of two equal times, when clocks were put back
    pairs         a dict whose keys msgpack cannot have: all keys, then all values
    Counter, OrderedDict, defaultdict
                  such a dict, written as a plain one; the last with the name of its default factory

Classes are looked up by name, but only among those that the declaration names and the ones derived from them.  So bytes
from a disk or a peer never import or call anything.
"""
