"""The config: its schema, loading and overrides. Imports no heavy library, so that errors are reported at once.

All three processes use it.

A run is described by one YAML file plus dotted overrides (`gossip.group_size=2`). The defaults alone are a complete
run. Sections are frozen and reject unknown keys. The docstring of a field is its text in `ray-gossip keys`.

    swarm.py  gossip.py  data.py  model.py  optimizer.py  train.py  checkpoint.py  faults.py  tracking.py
                    one section each
    section.py      the base class, field types and validators that sections share
    schema.py       the whole config, and the checks across sections
    loading.py      reads and writes YAML, and applies overrides
    masking.py      masks secrets in what is written or printed
    error_text.py   turns a validation error into one line
    unused_settings.py      finds settings that have no effect on a run
    key_reference.py    the text of `ray-gossip keys`
"""
