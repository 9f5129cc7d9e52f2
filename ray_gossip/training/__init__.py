"""Local SGD: the model, its optimizer and its data on one device, without network or Ray.

It runs in the training process.
"""
