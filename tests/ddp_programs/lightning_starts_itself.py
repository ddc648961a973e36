"""Lightning starts the other rank itself, and steps with a closure."""

import lightning
import torch
from task import DATA, NET, save


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = NET

    def training_step(self, batch):
        return torch.nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 1e-2)


trainer = lightning.Trainer(
    accelerator="cpu",
    devices=2,
    strategy="ddp",
    max_epochs=4,
    gradient_clip_val=0.5,
    logger=False,
    enable_progress_bar=False,
)
trainer.fit(Module(), torch.utils.data.DataLoader(DATA, 16))
save(trainer.global_rank)
