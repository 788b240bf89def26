"""The commands that export, import, show and repair objects.

Start with `object_`. `import_` reads the files of `export`, and `migration_check` is `quorate schema check --migrate`.
All but `export` use the admin API through `session`.
"""
