"""Serializes users' Python values according to their type annotations, so that they round-trip exactly.

Start with `codec`, which encodes the state of a class and the arguments of a call. The other modules support it:

- `schema` builds a `TypeCodec` from an annotation.
- `type_codecs` has the codecs for scalars, containers and unions.
- `struct_codecs` has the codecs for dataclasses, `msgspec.Struct` and pydantic models.
- `columns` lets the codecs and checks handle all values of one annotation together.
- `models` recognizes pydantic's types.
- `object_codecs` adds sets, JSON values and the datetimes of `zoned_times`, which only objects may store.
- `declared_types` pairs the parts of a value with their annotations, and `constraints` checks them.
- `accepted_types` refuses the types whose values could not pass between clients and objects unchanged.
- `json_members` and `pydantic_json` make msgspec and pydantic decode JSON without dropping any of it.
- `stored_records` finds the renamed, dropped and unset fields of the records in keys and jobs.
- `plain_values` presents encoded state as plain values, for migrations.
- `layout` describes encoded values as data and compares two descriptions, which `layout_builder` derives.

The JSON encoder and decoder are in `quorate.objects.model.json_values`, because they also handle objects and CRDTs,
which are built on this package.

For every value that an annotation allows, decoding returns an equal value with the same types at every level. Objects
that were shared are shared again, and no `__init__` or `__post_init__` runs. Any other value is rejected during
encoding, with an error that gives its path. Equal values produce equal bytes on every node.

The encoding is MessagePack. A value whose class is exactly the declared one is encoded as msgspec would encode it.
Anything that MessagePack cannot represent becomes a *marker*, which is an extension of type 1 that holds a name and
arguments:

- `same`: a reference to an earlier object, by its number among the mutable objects in encoding order.
- `class`: an object whose class is not the one implied by the annotation. It holds the class name and the object.
- `int`: an integer of more than 64 bits.
- `fold`: the second of two equal local times, after the clocks were set back.
- `pairs`: a dict whose keys MessagePack cannot represent. It holds all keys, then all values.
- `Counter`, `OrderedDict`, `defaultdict`: such a dict, encoded as a plain one. `defaultdict` also holds the name of its
  default factory.

Classes are looked up by name, but only among the annotated classes and their subclasses. Bytes from a disk or a peer
therefore never cause an import or an arbitrary call.
"""
