"""A model and its optimizers, as rounds read and change them. It knows no network, no data and no Ray."""
