"""The configuration file: one table of keys, and everything that can be wrong with a file.

`default_paths` finds the daemon of a file, and reads only the keys that it needs. `validate` loads the whole
file: `json_file` parses its JSON, `keys` checks each value and has the classes of the result, and `validate`
adds the defaults and checks the rules between keys and between nodes. `key_spelling` maps the spellings of a
name to its key. `reloadable_keys` compares two files. Nothing here changes a file, and only
`find_own_address` asks the resolver.
"""
