"""A Trainer of transformers that evaluates, and keeps the best model."""

import torch
from task import DATA, NET, save
from transformers import Trainer, TrainingArguments


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.net = NET

    def forward(self, x, labels):
        return {"loss": torch.nn.functional.cross_entropy(self.net(x), labels)}


data = [{"x": x, "labels": y} for x, y in DATA]
args = TrainingArguments(
    "out",
    use_cpu=True,
    num_train_epochs=4,
    per_device_train_batch_size=8,
    gradient_accumulation_steps=2,
    learning_rate=1e-2,
    eval_strategy="epoch",
    save_strategy="epoch",
    load_best_model_at_end=True,
    report_to=[],
    disable_tqdm=True,
)
Trainer(Model(), args, train_dataset=data, eval_dataset=data[:256]).train()
save(args.process_index)
