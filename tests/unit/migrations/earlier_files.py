"""Turns a config that this version has stored into one of an earlier version."""

import yaml


def store_as_before(file, *missing, values=None):
    """Removes the format and the `missing` dotted keys, sets `values`, and returns the file."""
    tree = yaml.safe_load(file.read_text())
    del tree["format"]
    for key in missing:
        section, name = key.split(".")
        del tree[section][name]
    for key, value in (values or {}).items():
        section, name = key.split(".")
        tree[section][name] = value
    file.write_text(yaml.safe_dump(tree, sort_keys=False))
    return file
